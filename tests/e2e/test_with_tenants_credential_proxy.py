"""docs/operate/credential-proxy.md on a cluster with strict tenancy, a second tenant, and a release."""

import json
import os
import re
import shutil
import subprocess
import sys

import pytest

from juneau.control.api.conversion.storage_keys import key_of
from juneau.control.api.resources import Vpc
from tests.docs.doc_blocks import ROOT, block
from tests.e2e import faults, images, traffic
from tests.e2e.doc_commands import follow, helm_command
from tests.e2e.objects import pod
from tests.e2e.phases import Phase
from tests.programs.credential_proxy_package import GUIDE, SOURCE, install
from tests.timing.waiting import wait_until

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(1200)]
PHASE = Phase.STRICT_TENANCY

PACKAGE = "juneau-credential-proxy"
SECRET = f"secret/{PACKAGE}", f"-n={PACKAGE}"
TEAMS_RULES = """
[[rule]]
namespace = "{team}"
service_account = "agent"
vpc_storage_key = "{storage_key}"
host = "api.example.com"
allow = ["GET /v1/me"]
key_file = "{team}-key"

[host."api.example.com"]
connect_to = "stand-in.default.svc.cluster.local:8443"
ca_file = "stand-in-ca.crt"
"""
STREAMS = """
import json, select, sys, time, urllib.request
from concurrent.futures import ThreadPoolExecutor

def stream():
    # With the greeting, that is 50 words at five a second.
    body = json.dumps({"messages": [{"content": "word " * 46}]}).encode()
    url = "https://api.example.com/v1/chat/completions"
    try:
        with urllib.request.urlopen(url, body, timeout=60) as answer:
            return f"{answer.read().count(b'delta')} words"
    except Exception as error:
        return repr(error)

print("started", flush=True)
with ThreadPoolExecutor(32) as pool:
    streams = []
    while not select.select([sys.stdin], [], [], 1)[0]:  # a new one each second, so about ten are always open
        streams.append(pool.submit(stream))
print(json.dumps([each.result() for each in streams]))
"""


def agent_image(work):
    """Return what the example's Dockerfile builds: an image with git, the SDK and the example's programs."""
    helpers = [f"/usr/lib/git-core/git-{name}" for name in ("remote-https", "http-backend", "upload-pack")]
    with_git = images.tools_with("localhost/with-git:1", work, "git", *helpers)

    top = work / "top"
    site = top / f"usr/local/lib/python3.{sys.version_info.minor}/dist-packages"
    pip = [sys.executable, "-m", "pip", "install", "-q", "-c", ROOT / "constraints.txt", f"--target={site}"]
    subprocess.run([*pip, "openai"], check=True)
    shutil.copytree(SOURCE / "example", top / "example")
    shutil.copy(SOURCE / "example/chat.py", top)  # this image's working directory is /
    return images.pack("localhost/agent:1", top, *images.layers(with_git, work))


@pytest.fixture(scope="module")
def folder(juneau, tmp_path_factory):
    """The guide's folder, with the certificates."""
    site = tmp_path_factory.mktemp("site")
    install(site)
    folder = shutil.copytree(SOURCE / "example", tmp_path_factory.mktemp("guide") / "example")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PATH", f"{site}/bin:{os.environ['PATH']}")
        patch.setenv("CLONE", str(ROOT))
        follow(juneau, "certificates", GUIDE, then=["stand-in's certificates"], folder=folder)
        yield folder


def build(packages, version):
    return packages.build(f"proxy:{version}", lambda site: install(site, version))


def helm(cluster, *arguments):
    command = [*helm_command(cluster), *arguments]
    subprocess.run([*command, "--namespace=juneau-tenants", "--wait"], check=True)


def call(cluster, namespace, name):
    curl = "curl", "-sS", "--max-time", "30", "https://api.example.com/v1/me"
    return cluster.kubectl("exec", "--quiet", f"-n={namespace}", name, "--", *curl, check=False)


def wait_for_answer(packages, namespace, expected):
    def has_it():
        packages.refresh_secret(PACKAGE)
        return expected in call(packages.cluster, namespace, "agent")

    wait_until(has_it)


@pytest.fixture(scope="module")
def printed(juneau, packages, folder, tmp_path_factory):
    """What the guide's commands for kind print."""
    juneau.load(agent_image(tmp_path_factory.mktemp("agent")))
    cas = (folder / "ca/ca.crt").read_text()
    packages.deploy(PACKAGE, build(packages, "1.0"), "--metrics", f"--env=CA_CERTIFICATES={cas}")
    steps = "rules", "secret", "calls", "refused", "log on a cluster"
    yield follow(juneau, "tenant", GUIDE, then=steps, folder=folder)

    helm(juneau, "uninstall", "ada", "bob", "--ignore-not-found")
    juneau.kubectl("wait", "--for=delete", "namespace/ada", "namespace/bob")
    juneau.kubectl("delete", "namespace", "juneau-tenants")  # Helm keeps one that it has created
    juneau.kubectl("delete", "-n=default", "pod/stand-in", "service/stand-in", "secret/stand-in")
    packages.remove(PACKAGE)


def test_the_guide(printed):
    lines = [line.strip() for line in printed.splitlines()]
    expected = (block(GUIDE, "answers", "text") + block(GUIDE, "refusal", "text")).splitlines()
    assert [line for line in expected if line not in lines] == []
    assert '"method": "POST", "path": "/v1/chat/completions", "status": 200' in printed


def test_a_pod_trusts_the_public_cas_and_ours(juneau, printed, folder):
    def read(path):
        return juneau.kubectl("exec", "--quiet", "-n=ada", "agent", "--", "sh", "-c", f"cat {path}")

    public = read("/etc/ssl/certs/ca-certificates.crt")
    assert public.count("BEGIN CERTIFICATE") > 100
    assert read("$SSL_CERT_FILE") == public + "\n" + (folder / "ca/ca.crt").read_text()


def test_a_container_cannot_change_those_cas(juneau, printed):
    script = "rm -f $SSL_CERT_FILE; (echo >$SSL_CERT_FILE); grep -c BEGIN $SSL_CERT_FILE"
    lines = juneau.kubectl("exec", "--quiet", "-n=ada", "agent", "--", "sh", "-c", f"exec 2>&-; {script}")
    assert int(lines) > 100


def test_tenants_with_equal_addresses_get_their_own_keys_and_another_account_gets_none(
    juneau, packages, printed, folder
):
    helm(juneau, "install", "bob", ROOT / "deploy/tenant", f"--values={folder}/tenant.yaml")
    juneau.kubectl("wait", "--for=condition=Ready", "vpc/bob", "subnet/bob")
    juneau.kubectl("create", "serviceaccount", "agent", "-n=bob")
    of_ada = json.loads(juneau.kubectl("get", "pod/agent", "-n=ada", "-o=json"))
    node = of_ada["spec"]["nodeName"]
    juneau.apply(pod("agent", node, "bob", address=of_ada["status"]["podIP"], serviceAccountName="agent"))
    juneau.apply(pod("other", node, "ada"))
    juneau.kubectl("wait", "--for=condition=Ready", "-n=bob", "pod/agent")
    juneau.kubectl("wait", "--for=condition=Ready", "-n=ada", "pod/other")
    assert (
        juneau.kubectl("get", "pod/agent", "-n=bob", "-o=jsonpath={.status.podIP}")
        == of_ada["status"]["podIP"]
    )

    rules = (folder / "secret/rules.toml").read_text()
    storage_key = key_of(Vpc.model_validate_json(juneau.kubectl("get", "vpc/bob", "-o=json")))
    for_bob = "[[rule]]" + rules.split("[[rule]]")[1].replace('"ada', '"bob')
    for_bob = re.sub("(?m)^vpc_storage_key = .*", f'vpc_storage_key = "{storage_key}"', for_bob)
    files = {"rules.toml": for_bob + rules, "bob-key": "stand-in-key-of-bob"}
    juneau.kubectl("patch", *SECRET, "-p", json.dumps({"stringData": files}))

    wait_for_answer(packages, "bob", '"user": "bob"')
    assert '"user": "ada"' in call(juneau, "ada", "agent")
    refusal = "credential-proxy: no rule allows ServiceAccount ada/default to call api.example.com\n"
    assert call(juneau, "ada", "other") == refusal
    assert "stand-in-key-of" not in packages.log(PACKAGE)


def test_streams_of_ten_seconds_survive_a_release_of_the_package(juneau, packages, printed, say):
    image = build(packages, "2.0")
    with traffic.running(juneau, "agent", "python3", "-c", STREAMS, namespace="ada") as client:
        packages.release(PACKAGE, image)
        outcomes = json.loads(client.communicate("\n", timeout=180)[0])
    say(f"streams during the release: {len(outcomes)}")
    assert set(outcomes) == {"50 words"}
    assert re.search(r"juneau-credential-proxy: .*2\.0", faults.plugin(juneau, "audit", None))


def test_two_teams_each_apply_their_own_rules_and_key_without_a_conflict(
    juneau, packages, printed, folder, tmp_path
):
    """The test of two tenants has created bob and his Pod."""

    def apply_as(manager, *files):
        create = "create", "secret", "generic", PACKAGE, f"-n={PACKAGE}", "--dry-run=client"
        secret = juneau.kubectl(*create, "-o=yaml", *(f"--from-file={file}" for file in files))
        juneau.kubectl("apply", "--server-side", f"--field-manager={manager}", "-f", "-", text=secret)

    for team in ("ada", "bob"):
        storage_key = key_of(Vpc.model_validate_json(juneau.kubectl("get", f"vpc/{team}", "-o=json")))
        (tmp_path / f"{team}.rules.toml").write_text(TEAMS_RULES.format(team=team, storage_key=storage_key))
        (tmp_path / f"{team}-key").write_text(f"stand-in-key-of-{team}")
    (tmp_path / "rules.toml").touch()
    of_operator = tmp_path / "rules.toml", *folder.glob("secret/*.pem"), folder / "secret/stand-in-ca.crt"

    juneau.kubectl("delete", *SECRET)
    apply_as("operator", *of_operator)
    wait_for_answer(packages, "ada", "credential-proxy: no rule allows")

    follow(juneau, "a team's file", GUIDE, folder=tmp_path)
    wait_for_answer(packages, "ada", '"user": "ada"')
    assert "credential-proxy: no rule allows" in call(juneau, "bob", "agent")

    # Nobody's next apply removes the files of another.
    apply_as("team-bob", tmp_path / "bob.rules.toml", tmp_path / "bob-key")
    follow(juneau, "a team's file", GUIDE, folder=tmp_path)
    apply_as("operator", *of_operator)
    wait_for_answer(packages, "bob", '"user": "bob"')
    assert '"user": "ada"' in call(juneau, "ada", "agent")
    stored = json.loads(juneau.kubectl("get", *SECRET, "-o=json"))
    assert {"ada.rules.toml", "ada-key", "bob.rules.toml", "bob-key"} < stored["data"].keys()
