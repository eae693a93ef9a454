"""A package as on a cluster: a ServicePackage, and `juneau worker` without root in an ordinary Pod.

The lab's host is a network namespace without a way out. All addresses that a worker tries are inside it.
"""

import json
import os
import signal
import socket
import sys
from contextlib import ExitStack, contextmanager
from functools import partial
from subprocess import check_call

import pytest
import yaml

from juneau.lab.network import namespaces
from juneau.lab.pods.launch_plan import node_netns
from juneau.lab.settings import NODE_ADDRESS
from juneau.lab.state import find_pod
from juneau.node.networking.netns import run_inside
from tests.lab.daemon_containers import Container, Node
from tests.lab.isolated_host import isolated_host
from tests.lab.labcli import pod
from tests.lab.worker_containers import Version
from tests.manifests.manifest_text import subnet, vpc, worker_namespace
from tests.node.observe.scraped_metrics import scrape, total
from tests.stand_ins.installed_package import install
from tests.timing.waiting import wait_until

pytestmark = [pytest.mark.root, pytest.mark.slow]

SHOP = """
import asyncio, os, socket
from pydantic import field_validator
from juneau.services import ServiceSettings, VpcService

class Settings(ServiceSettings):
    currency: str = "EUR"
    database: str = ""

    @field_validator("currency")
    @classmethod
    def is_known(cls, currency):
        if currency not in ("EUR", "USD"):
            raise ValueError("no such currency")
        return currency

    def named_servers(self):
        if self.database:
            yield "database", self.database, 5432

def reach(host, port):
    try:
        socket.create_connection((host, int(port)), 30).close()
    except OSError as error:
        return type(error).__name__
    return "reached"

class Shop(VpcService):
    offset, tcp_ports, settings_class = int(os.environ.get("OFFSET", 20)), (7000,), Settings
    pod_env = {"SHOP": os.environ.get("FOR_PODS", "usual")}

    async def handle_tcp(self, reader, writer):
        async for line in reader:
            target = line.decode().split()
            answer = await asyncio.to_thread(reach, *target) if target else os.environ["VERSION"]
            writer.write(f"{answer}\\n".encode())
"""
CLIENT = """
import socket, sys
try:
    link = socket.create_connection((sys.argv[1], int(sys.argv[2])), float(sys.argv[4]))
    link.send(sys.argv[3].encode() + b"\\n")
    print(link.recv(99).decode().strip() if sys.argv[2] == "7000" else "reached")
except OSError as error:
    print(type(error).__name__)
"""
REFUSED = "ConnectionRefusedError"
IDENTITY = "169.254.200.2"
"""An address of the lab's node, where a cloud would have the agent of its identity service."""
_WITH_HOSTNAME = 'echo "$0" >/proc/sys/kernel/hostname; exec "$@"'


def open_vpc(name, **shop):
    users = {"matchLabels": {"kubernetes.io/metadata.name": "default"}}
    return vpc(
        name, json.dumps({"allowedNamespaces": users, "virtualServices": {"shop": shop} if shop else {}})
    )


class Shop:
    def __init__(self, lab):
        self.lab = lab
        self.node = namespaces.path(node_netns(lab.settings.name))
        self._site = str(install(lab.folder / "site", "shop", SHOP, shop="Shop"))
        printed = lab.run_cold(
            "manifests",
            "admin",
            "--package=shop",
            "--namespace=team",
            env=lab.env | {"PYTHONPATH": self._site},
        )
        assert printed.returncode == 0, printed.stderr
        self._package = next(yaml.safe_load_all(printed.stdout))

    def apply(self, text):
        self.lab.ok("apply", "-f", self.lab.write(text, "change.yaml"))

    def declare(self, service=None, **spec):
        """Apply what `juneau manifests` has printed, with these changes."""
        [usual] = self._package["spec"]["services"]
        spec = self._package["spec"] | spec | {"services": [usual | (service or {})]}
        self.apply(json.dumps(self._package | {"spec": spec}))

    def netns(self, name):
        return namespaces.path(find_pod(self.lab.settings, name).netns)

    def start(self, version, in_pod="first", **variables):
        """Without `in_pod`, it runs in the node's network."""
        netns = self.netns(in_pod) if in_pod else self.node
        within = "nsenter", f"--net={netns}", "unshare", "--uts", "sh", "-ec", _WITH_HOSTNAME, version
        return Version(self.lab, version, "shop", within=within, PYTHONPATH=self._site, **variables)

    @contextmanager
    def serving(self, version, **options):
        with self.start(version, **options) as started:
            started.wait_ready()
            yield started

    def ask(self, client="blue", line="", address="10.80.0.20", port=7000, timeout_s=30):
        arguments = address, str(port), line, str(timeout_s)
        return self.lab.ok_in_pod(client, sys.executable, "-I", "-c", CLIENT, *arguments).strip()

    def has_no_address(self, client):
        """Nobody answers there, as for a service that is disabled."""
        return self.ask(client, timeout_s=1) in ("TimeoutError", "OSError")

    def reaches(self, target):
        return self.ask(line="{} {}".format(*target))

    def ordinary_pod_reaches(self, name, target):
        return self.ask(name, "", *target)

    def rows(self):
        return {row["vpc"]: row for row in self.lab.json("services") if row["service"] == "shop"}


@pytest.fixture(scope="module")
def shared(tmp_path_factory):
    with isolated_host(tmp_path_factory.mktemp("declared")) as lab:
        pods = [pod(name, name) for name in ("blue", "green")]
        pods += [pod(name, "default") for name in ("first", "second", "database")]
        networks = [each for name in ("blue", "green") for each in (open_vpc(name), subnet(name, name))]
        manifests = "---\n".join([worker_namespace("team"), *networks]) + "".join(pods)
        lab.up(manifests, "--strict-tenancy", "--allow-subnet-overlap")
        yield Shop(lab)
        assert "Traceback" not in lab.log()


@pytest.fixture
def shop(shared):
    shared.declare()
    wait_until(lambda: shared.ask() == REFUSED)
    return shared


@pytest.fixture
def servers(shop):
    """Return the addresses of listeners on the lab's node and in an ordinary Pod."""
    check_call(["nsenter", f"--net={shop.node}", "ip", "address", "replace", IDENTITY, "dev", "lo"])
    places = {
        "node": (shop.node, str(NODE_ADDRESS)),
        "identity": (shop.node, IDENTITY),
        "beside identity": (shop.node, IDENTITY),
        "database": (shop.netns("database"), find_pod(shop.lab.settings, "database").ip),
    }
    with ExitStack() as stack:
        yield {
            name: stack.enter_context(
                run_inside(netns, partial(socket.create_server, (host, 0)))
            ).getsockname()
            for name, (netns, host) in places.items()
        }


def test_clients_are_refused_until_a_worker_attaches_and_after_it_has_gone(shop):
    assert shop.ask("green") == REFUSED
    traced = json.loads(shop.lab.run("trace", "--from=blue", "--to=10.80.0.20:7000", "-o", "json").stdout)
    assert "worker shop is not attached to this node" in traced["cause"]

    with shop.serving("one"):
        assert (shop.ask(), shop.ask("green")) == ("one", "one")
        assert shop.rows()["blue"]["workerPod"] == "team/one"
        assert (
            total(scrape(shop.lab), "worker_info", worker="shop", version="1.0", worker_pod="team/one") == 1
        )
    wait_until(lambda: shop.ask() == REFUSED)


def test_a_worker_reaches_only_ordinary_pods_and_its_grants_also_while_the_daemon_restarts(shop, servers):
    def reached():
        answers = {name: shop.reaches(target) for name, target in servers.items()}
        assert set(answers.values()) <= {"reached", REFUSED}, answers
        return [name for name, answer in answers.items() if answer == "reached"]

    assert {shop.ordinary_pod_reaches("database", each) for each in servers.values()} == {"reached"}
    with shop.serving("confined") as version:
        assert reached() == ["database"]

        shop.declare(identityServices=["{}:{}".format(*servers["identity"])])
        wait_until(lambda: reached() == ["identity", "database"])

        attached = version.log().count("attached to the node daemon")
        os.kill(shop.lab.status()["nodePid"], signal.SIGKILL)
        while version.log().count("attached to the node daemon") == attached:
            assert reached() == ["identity", "database"]
        wait_until(lambda: shop.lab.status()["workers"][0]["pid"])
        assert reached() == ["identity", "database"]

        shop.declare()
        wait_until(lambda: reached() == ["database"])

    # Another Pod may get its address.
    wait_until(lambda: shop.ordinary_pod_reaches("first", servers["node"]) == "reached")


def test_a_worker_in_the_nodes_network_is_refused(shop):
    with shop.start("on-node", in_pod="") as version:
        wait_until(lambda: "it uses the node's network" in version.log())
        assert (version.is_ready(), shop.ask()) == (False, REFUSED)


def test_a_version_that_differs_says_so_and_waits_only_if_it_needs_another_address(shop):
    with shop.serving("variable", FOR_PODS="other") as old:
        assert shop.ask() == "variable"
        assert "differs from ServicePackage shop: service shop has another podEnv" in old.log()
        command = (
            "kubectl exec --namespace=team variable -- juneau manifests admin --package=shop --namespace=team"
        )
        assert f"(run `{command} > new.yaml`" in old.log()

        with shop.start("moved", in_pod="second", OFFSET="21") as new:
            wait_until(lambda: "does not take over: its code differs" in new.log())
            assert "service shop has another offset" in new.log()
            assert (new.is_ready(), shop.ask()) == (False, "variable")

            shop.declare({"offset": 21})
            new.wait_ready()
            wait_until(lambda: shop.ask(address="10.80.0.21") == "moved")


def test_a_worker_follows_the_number_of_workers(shop):
    def pids():
        return {row["pid"] for row in shop.lab.status()["workers"]} - {0}

    with shop.serving("spread") as version:
        for count in 2, 1:
            before = pids()
            shop.declare(workers=count)
            wait_until(lambda: len(pids() - before) == count)  # noqa: B023
            wait_until(lambda: (shop.ask(), shop.ask("green")) == ("spread", "spread"))
            assert (len(pids()), version.is_ready()) == (count, True)


def test_settings_that_only_the_worker_refuses_stop_the_service_in_their_vpc_alone(shop):
    causes = {
        "currency: no such currency": {"currency": "XXX"},
        "db.example at port 5432 is not in the operator's list": {"database": "db.example"},
    }
    with shop.serving("validating"):
        for cause, settings in causes.items():
            shop.apply(open_vpc("green", **settings))
            wait_until(lambda: cause in shop.lab.ok("services"))  # noqa: B023
            wait_until(lambda: shop.ask("green") == REFUSED)
            assert (shop.ask(), shop.rows()["blue"]["error"]) == ("validating", "")

            shop.apply(open_vpc("green", currency="USD"))
            wait_until(lambda: shop.ask("green") == "validating")
    shop.apply(open_vpc("green"))


def test_a_deleted_package_loses_its_addresses_and_its_worker_serves_again_when_it_returns(shop):
    with shop.serving("deleted"):
        shop.lab.ok("delete", "servicepackage", "shop")
        wait_until(lambda: shop.lab.status()["workers"] == [])
        assert shop.rows() == {}
        assert shop.has_no_address("blue")

        shop.declare()
        wait_until(lambda: shop.ask() == "deleted")


def test_a_daemon_does_not_take_over_if_a_worker_with_addresses_does_not_attach(shop):
    node = Node(shop.lab)
    with shop.serving("stuck") as version, ExitStack() as stack:
        version.process.send_signal(signal.SIGSTOP)  # its child goes on serving
        stack.callback(version.process.send_signal, signal.SIGCONT)
        new = Container(node, fault="impatient")
        stack.callback(new.kill)

        assert new.process.wait(150) == 1
        assert "take over the node: worker shop is not attached to this node" in new.log()
        assert (shop.ask(), shop.lab.status()["nodePid"]) == ("stuck", node.first)
