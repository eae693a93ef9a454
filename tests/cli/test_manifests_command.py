"""What `juneau manifests` prints for an installed package, also from the chart values of earlier releases."""

import codecs
import json
import os
import sys
from pathlib import Path
from unittest.mock import patch

import pytest
import yaml
from typer.testing import CliRunner

from juneau.cli.main import app
from juneau.control.api.resources import ServicePackage
from juneau.control.api.resources.core import NODE_READY
from juneau.supervision import state_directories
from juneau.worker.members import declaration_of
from tests.control.admission_kit import existing, warnings
from tests.control.bare_plane import plane as plane
from tests.control.installed import DEPLOY
from tests.manifests.manifest_text import worker_namespace
from tests.stand_ins.installed_package import install

STORED = Path(__file__).parents[1] / "promises/stored"
SHOP = """
import os
from juneau.services import PodFile, ServerAddress, ServiceSettings, VpcService

print("kind: printed at import")

class Settings(ServiceSettings):
    enabled: bool = False
    database: ServerAddress = ""

class Shop(VpcService):
    offset, tcp_ports, settings_class = 5, (80,), Settings
    pod_env = {"SHOP_REGION": os.environ.get("REGION", "none")}
    pod_file = PodFile("/etc/shop.conf", "  first\\nsecond: é \\n")

    async def handle_tcp(self, reader, writer):
        pass
"""
ALL_OPTIONS = (
    *("--namespace=team", "--workers=2", "--metrics", "--state", "--env=REGION=south"),
    *("--address=shop=169.254.200.1", "--identity-service=169.254.200.2:80"),
)
IMAGE = "--image=example/shop:2"


@pytest.fixture(autouse=True)
def site(tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(install(tmp_path / "site", "shop", SHOP, shop="Shop"))
    yield tmp_path / "site"
    sys.modules.pop("shop", None)


def run(*arguments, values=None):
    sys.modules.pop("shop", None)
    arguments += ("--values=-",) * (values is not None)
    with patch.dict(os.environ):
        return CliRunner().invoke(
            app, ["manifests", "--package=shop", *arguments], input=values, catch_exceptions=False
        )


def printed(*arguments, **options):
    """Return the objects by their kind and name."""
    done = run(*arguments, **options)
    assert done.exit_code == 0, done.stderr
    return {f"{each['kind']}/{each['metadata']['name']}": each for each in yaml.safe_load_all(done.stdout)}


class Worker:
    """The parts of the printed DaemonSet's Pod."""

    def __init__(self, objects):
        self.pod = objects["DaemonSet/shop"]["spec"]["template"]["spec"]
        [self.container] = self.pod["containers"]
        self.env = {each["name"]: each.get("value") for each in self.container["env"]}
        self.volumes = {each["name"]: each for each in self.pod["volumes"]}
        self.memory = self.container["resources"]["limits"]["memory"]


def test_the_admin_gets_all_that_grants_and_the_team_a_daemonset():
    admin, team = printed("admin"), printed("team", IMAGE)
    assert list(admin) == [
        *("ServicePackage/shop", "PriorityClass/juneau-worker-shop"),
        *("PersistentVolume/juneau-socket-shop", "PersistentVolumeClaim/juneau-socket-shop"),
    ]
    assert list(team) == ["DaemonSet/shop"]
    assert printed(IMAGE) == admin | team

    volume = admin["PersistentVolume/juneau-socket-shop"]["spec"]
    assert volume["hostPath"]["path"] == "/run/juneau/workers/shop"
    assert volume["claimRef"] == {"namespace": "shop", "name": "juneau-socket-shop"}
    worker = Worker(team)
    assert worker.volumes["socket"]["persistentVolumeClaim"] == {"claimName": "juneau-socket-shop"}
    assert (worker.container["image"], worker.memory) == ("example/shop:2", "1088Mi")


def test_what_an_import_prints_is_no_part_of_the_manifests():
    done = run("admin")
    assert ("printed at import" in done.stdout, "printed at import" in done.stderr) == (False, True)


def test_the_declaration_is_admitted_and_equals_that_of_a_worker():
    package = printed("admin", *ALL_OPTIONS)["ServicePackage/shop"]
    assert warnings(existing(worker_namespace("team")), json.dumps(package)) == []

    [service] = ServicePackage.model_validate(package).declared().services
    assert service == declaration_of(sys.modules["shop"].Shop())
    assert (service.offset, service.enabled, service.pod_env) == (5, False, {"SHOP_REGION": "south"})


def test_the_command_that_cures_a_difference_keeps_the_admins_choices():
    first = printed("admin", *ALL_OPTIONS)
    declared = ServicePackage.model_validate(first["ServicePackage/shop"]).declared()
    assert (declared.workers, declared.exports_metrics, declared.has_state) == (2, True, True)
    assert (str(declared.link_local["shop"]), declared.identity_services) == (
        "169.254.200.1",
        ("169.254.200.2:80",),
    )
    assert printed("admin", *declared.arguments(), "--env=REGION=south") == first


def test_this_release_takes_the_arguments_of_the_daemonset(tmp_path):
    container = Worker(printed(IMAGE, values="serviceReloadOnSecret: {shop: true}")).container
    _, *arguments = (
        each.replace("/run/worker", str(tmp_path)) for each in container["command"] + container["args"]
    )
    with patch("juneau.worker.launcher.program.run") as program:
        done = CliRunner().invoke(app, arguments, env={"JUNEAU_MEMORY_MIB": "576"})
    assert done.exit_code == 0, done.stderr
    plan, _ = program.call_args.args
    [worker] = plan.workers
    assert (plan.drain_s, worker.memory_bytes, str(worker.watched_secret)) == (
        20,
        512 << 20,
        "/run/secrets/juneau",
    )
    assert str(worker.socket.parent) in [each["mountPath"] for each in container["volumeMounts"]]


@pytest.mark.parametrize(
    ("arguments", "cause"),
    [
        (["team"], "the team's DaemonSet needs --image"),
        ([IMAGE, "--package=other"], "package other is not installed (installed: "),
        ([IMAGE, "--namespace=My_Team"], "namespace: "),
        ([IMAGE, "--workers=17"], "--workers"),
        ([IMAGE, "--env=REGION"], "not of the form NAME=VALUE"),
        ([IMAGE, "--env=A B=c"], "is not the name of a variable"),
        ([IMAGE, "--address=mail=169.254.200.1"], "the package has no such service (services: shop)"),
        ([IMAGE, "--address=shop=10.0.0.1"], "169.254.0.0/16"),
        ([IMAGE, "--identity-service=10.0.0.1:80"], "--identity-service: "),
        ([IMAGE, "--identity-service=169.254.200.2"], "--identity-service: "),
        ([IMAGE, "--values=/no/such/file"], "No such file"),
    ],
)
def test_a_wrong_option_is_named_and_nothing_is_printed(arguments, cause):
    done = run(*arguments)
    assert (done.exit_code, done.stdout) == (2, "")
    assert cause in done.stderr


def test_an_import_that_fails_is_named(site):
    (site / "shop.py").write_text("import os\nos.environ['DATABASE_URL']")
    done = run("admin")
    assert (bool(done.exit_code), done.stdout) == (True, "")
    assert "KeyError: 'DATABASE_URL'" in done.stderr


# The values of earlier releases


@pytest.mark.parametrize("release", ["0.12.0", "0.13.0"])
def test_each_stored_value_of_a_package_arrives(release):
    objects = printed(IMAGE, f"--values={STORED / release}/chart-values.yaml")
    spec, worker = objects["ServicePackage/shop"]["spec"], Worker(objects)

    assert worker.env["REGION"] == spec["services"][0]["podEnv"]["SHOP_REGION"] == "north"
    assert worker.memory == f"{768 + 64}Mi"
    assert worker.volumes["secret"]["secret"]["secretName"] == "shop-keys"

    assert spec["stateDirectory"]
    assert (
        objects["PersistentVolume/juneau-state-shop"]["spec"]["hostPath"]["path"]
        == "/var/lib/juneau/state/shop"
    )
    assert worker.pod["securityContext"]["runAsUser"] == state_directories.user_of("shop")

    assert "--drain=37" in worker.container["args"]
    assert worker.pod["terminationGracePeriodSeconds"] > 37
    assert worker.pod["nodeSelector"] == {"kubernetes.io/os": "linux", NODE_READY: "true"}
    assert worker.pod["tolerations"] == [{"operator": "Exists"}]
    assert (worker.pod["imagePullSecrets"], worker.container["imagePullPolicy"]) == (
        [{"name": "registry"}],
        "IfNotPresent",
    )


OTHER_VALUES = """
logLevel: debug
node: {workerMemoryMiB: 512, tolerations: []}
serviceEnv: {shop: {A: "$(HOME) $$", B: "1e3", C: "y", D: "a\\nb", E: ""}, mail: {F: other}}
serviceSecrets: {shop: keys}
serviceReloadOnSecret: {shop: true}
serviceWorkers: {shop: 3, mail: 2}
serviceTmpMiB: {shop: 200}
serviceMetrics: {shop: true}
serviceState: {shop: false, mail: true}
serviceAddresses: {shop: 169.254.200.1, mail: 169.254.200.2}
"""


def test_the_values_that_no_stored_file_sets_arrive_and_those_of_other_packages_do_not():
    objects = printed(IMAGE, values=OTHER_VALUES)
    declared, worker = (
        ServicePackage.model_validate(objects["ServicePackage/shop"]).declared(),
        Worker(objects),
    )

    assert declared.arguments()[2:] == ["--workers=3", "--metrics", "--address=shop=169.254.200.1"]
    assert worker.memory == f"{3 * 512 + 64}Mi"
    assert [worker.env.get(name) for name in "ABCDEF"] == ["$$(HOME) $$$$", "1e3", "y", "a\nb", "", None]
    assert worker.env["JUNEAU_LOG_LEVEL"] == "debug"
    assert worker.volumes["tmp"]["emptyDir"] == {"sizeLimit": "200Mi"}
    assert "--reload-on-secret" in worker.container["args"]
    assert worker.pod["tolerations"] == []


def test_an_option_takes_precedence_over_a_value():
    options = "--workers=1", "--env=B=new", "--address=shop=169.254.200.9"
    objects = printed(IMAGE, *options, values=OTHER_VALUES)
    declared = ServicePackage.model_validate(objects["ServicePackage/shop"]).declared()
    assert declared.arguments()[2:] == ["--metrics", "--address=shop=169.254.200.9"]
    assert Worker(objects).env["B"] == "new"


@pytest.mark.parametrize(
    "save",
    [
        lambda text: codecs.BOM_UTF8 + text.encode(),
        lambda text: text.replace("\n", "\r\n").encode("utf-16"),  # as PowerShell 5 redirects
        lambda text: text.replace("\n", "\r\n").encode(),
        lambda text: f"USER-SUPPLIED VALUES:\n{text}".encode(),
        lambda text: json.dumps(yaml.safe_load(text)).encode(),
    ],
    ids=["BOM", "UTF-16", "CRLF", "Helm's heading", "JSON"],
)
def test_the_form_of_the_file_does_not_matter(save):
    text = (STORED / "0.13.0/chart-values.yaml").read_text()
    assert printed(IMAGE, values=save(text)) == printed(IMAGE, values=text) != printed(IMAGE)


@pytest.mark.parametrize(
    "values",
    [
        "null\n",
        "{}",
        "# nothing\n",
        "image:\nnode: {drainSeconds: null}\nserviceEnv: {shop: {A: null}}\nserviceWorkers: {shop: ~}\n",
    ],
)
def test_a_null_is_the_default(values):
    assert printed(IMAGE, values=values) == printed(IMAGE)


@pytest.mark.parametrize(
    ("values", "cause"),
    [
        ("", "it is empty"),
        ("a: [", "line "),
        ("a: 1\n---\nb: 2", "it has several documents"),
        ("[1]", "the file: "),
        ("serviceWorkers: {shop: many}", "serviceWorkers.shop: "),
        ("serviceWorkers: {shop: 17}", "workers"),
        ("serviceAddresses: {shop: nowhere}", "serviceAddresses.shop: "),
        ("serviceEnv: {shop: {A=B: c}}", "is not the name of a variable"),
        ('serviceEnv: {shop: {A: "\\0"}}', "serviceEnv.shop"),
    ],
)
def test_a_wrong_file_is_named(values, cause):
    done = run(IMAGE, values=values)
    assert (done.exit_code, done.stdout) == (2, "")
    assert cause in done.stderr


@pytest.mark.api
@pytest.mark.slow
def test_kubernetes_takes_the_manifests_and_the_pod_is_restricted(plane):
    def apply(text):
        return plane.kubectl("apply", "--warnings-as-errors", "-f", "-", text=text, check=False)

    def get(name):
        return json.loads(plane.kubectl("get", "-n=team", name, "-o=json").stdout)

    apply(
        worker_namespace("team") + "---\n" + (DEPLOY / "chart/definitions/servicepackages.yaml").read_text()
    )
    plane.kubectl("wait", "--for=condition=Established", "crd/servicepackages.juneau.loutres.me")
    plane.kubectl("wait", "--for=create", "serviceaccount/default", "-n=team", "--timeout=2m")

    arguments = IMAGE, *ALL_OPTIONS
    done = apply(run(*arguments, values=OTHER_VALUES).stdout)
    assert done.returncode == 0, done.stdout
    written = printed(*arguments, values=OTHER_VALUES)
    stored, wanted = (
        ServicePackage.model_validate(each).spec
        for each in (get("servicepackage/shop"), written["ServicePackage/shop"])
    )
    assert stored == wanted

    worker = Worker({"DaemonSet/shop": get("daemonset/shop")})
    assert [worker.env[name] for name in "BC"] == ["1e3", "y"]

    def create_pod(name, **more):
        metadata = {"name": name, "namespace": "team"}
        return apply(
            json.dumps({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": worker.pod | more})
        )

    done = create_pod("worker")
    assert done.returncode == 0, done.stdout
    assert "violates PodSecurity" in create_pod("control", hostNetwork=True).stdout
