"""The emulated Debian 13 as a node of a cluster with `node.encryption: required`: `make e2e-vm`.

The tests build on each other. The first node is an ordinary one of e2e/cluster, and runs all other Pods.
"""

import json
import subprocess
import tempfile
from contextlib import ExitStack
from pathlib import Path

import pytest

from e2e.cluster.client import LOGS, made_by, prepare
from e2e.cluster.cluster import Cluster
from e2e.vm import node
from e2e.vm.machine import TIMEOUT_S, VirtualMachine
from juneau.worker_protocol import LAUNCHER_MIB
from tests.docs.doc_blocks import ROOT
from tests.e2e.doc_commands import follow
from tests.e2e.objects import ours, pod, service
from tests.e2e.packages import Packages
from tests.e2e.tenants import NAMESPACE, call, run
from tests.e2e.wireguard import SOCKETS_OF_WIREGUARD_GO, with_wireguard
from tests.stand_ins.installed_package import distribution
from tests.timing.waiting import wait_until
from tests.vm import memory_hogs

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(3 * TIMEOUT_S)]

NEAR, FAR = "10.80.0.11", "10.80.0.12"
"""The addresses of the Pod `near` on the first node, and of the Pod `far` on the virtual machine."""
SERVICE = "10.80.0.20"
VALUES = {
    # The first node's kernel may lack WireGuard.
    "node": {"encryption": "required", **SOCKETS_OF_WIREGUARD_GO},
    "controller": {"replicas": 1},
    "webhook": {"replicas": 1},
}


def deploy_the_package(cluster, work):
    """Deploy tests/lab/eval_service.py as the package `anything`, and return the archive of its image."""

    def limit_memory(pod_spec):
        resources = pod_spec["containers"][0]["resources"]
        resources["limits"]["memory"] = f"{memory_hogs.LIMIT_MIB + LAUNCHER_MIB}Mi"

    packages = Packages(cluster, work)
    files = distribution("anything", "1.0", anything="anything:Anything")
    files["anything.py"] = (ROOT / "tests/lab/eval_service.py").read_text()
    packages.deploy("anything", packages.build("anything:1", files), change=limit_memory)
    archive = work / "anything.tar"
    with archive.open("wb") as file:
        export = "ctr", "--namespace=k8s.io", "images", "export", "-", "localhost/anything:1"
        subprocess.run([*cluster.nodes[0].enter, *export], stdout=file, check=True)
    return archive


class Setting:
    """The cluster, and the virtual machine with a session of its root."""

    def __init__(self, cluster, machine):
        self.cluster, self.machine = cluster, machine
        self.root = machine.log_in("root")

    def get(self, *arguments):
        return json.loads(self.cluster.kubectl("get", *arguments, "-o=json"))

    def daemon(self):
        """Return the status of the daemon's container on the virtual machine, or {}."""
        of_node = f"--field-selector=spec.nodeName={self.machine.name}"
        pods = self.get("pods", "-n=juneau-system", "-l=app=juneau-node", of_node)["items"]
        return pods[0]["status"].get("containerStatuses", [{}])[0] if pods else {}

    def key(self):
        """Return the virtual machine's public key for WireGuard."""
        annotations = self.get("node", self.machine.name)["metadata"]["annotations"]
        return annotations["juneau.loutres.me/wireguard"].split()[0]

    def in_worker(self, code):
        """Let the Pod `far` run code in its node's worker. Return the result or the client's error."""
        return run(self.cluster, "far", "python3", "-S", "-c", memory_hogs.CLIENT, SERVICE, code, check=False)

    def keep_logs(self):
        self.cluster.keep_logs()
        logs = self.root.shell("journalctl --merge; tail -n +1 /var/log/pods/*/*/*.log", check=False)
        (LOGS / f"{self.machine.name}.log").write_text(logs)


@pytest.fixture(scope="module")
def setting(request, tmp_path_factory):
    image = made_by("scripts/image")
    subprocess.run([ROOT / "scripts/helm", "version"], check=True)  # the cluster cannot download it
    made_by("e2e/vm/build")

    with ExitStack() as stack:
        cluster = stack.enter_context(Cluster(nodes=1))
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))  # short enough for a Unix socket
        machine = stack.enter_context(VirtualMachine(cluster.network, 2, folder, has_real_time=True))

        # The machine boots meanwhile.
        cluster.load(image)
        stack.enter_context(with_wireguard(cluster))
        follow(cluster, "install", **VALUES)
        package = deploy_the_package(cluster, tmp_path_factory.mktemp("package"))

        found = Setting(cluster, machine)
        stack.callback(found.keep_logs)
        node.prepare(found.root, cluster, [*prepare()[1], image, package])
        node.join(machine, found.root, cluster)
        yield found


def wait(condition):
    return wait_until(condition, TIMEOUT_S)


def test_the_daemon_becomes_ready(setting):
    wait(lambda: setting.daemon().get("ready"))
    assert setting.daemon()["restartCount"] == 0
    print(setting.cluster.kubectl("get", "nodes", "-o=wide"))


def assert_the_pod_is_served(setting):
    cluster = setting.cluster
    lookup = ("dig", "+short", "+search", "+time=30", "web")
    wait(lambda: run(cluster, "far", *lookup, check=False) == NEAR)
    wait(lambda: setting.in_worker("result = 'serves'") == "serves")
    wait(lambda: call(cluster, "near", FAR) == "far")
    assert call(cluster, "far", NEAR) == "near"


def test_a_pod_gets_dns_and_reaches_a_package_and_the_other_node(setting):
    cluster = setting.cluster
    cluster.make_namespace(NAMESPACE)
    cluster.apply(ours("Vpc", "blue", service={"consume": True}))
    cluster.apply(ours("Subnet", "blue", vpc="blue", cidr="10.80.0.0/24"))
    cluster.apply(service("web", NAMESPACE, vpc="blue", clusterIP="None"))
    far = pod("far", setting.machine.name, NAMESPACE, subnet="blue", address=FAR)
    far["metadata"]["labels"] = {}  # so the Service has only `near`
    far["spec"]["containers"][0]["readinessProbe"] |= {"periodSeconds": 10, "timeoutSeconds": 10}
    cluster.apply(pod("near", cluster.nodes[0].name, NAMESPACE, subnet="blue", address=NEAR), far)

    is_ready = "-o=jsonpath={.status.containerStatuses[0].ready}"
    wait(lambda: cluster.kubectl("get", "pod/far", f"-n={NAMESPACE}", is_ready) == "true")
    assert_the_pod_is_served(setting)
    assert run(cluster, "far", "cat", "/proc/self/attr/current") == "cri-containerd.apparmor.d (enforce)"


def test_a_worker_that_exceeds_its_memory_restarts_alone(setting):
    before = setting.daemon()
    assert setting.in_worker("result = service.mark = 'old'") == "old"

    assert setting.in_worker(memory_hogs.IN_THE_WORKER) != "no limit"

    wait(lambda: setting.in_worker("result = getattr(service, 'mark', 'new')") == "new")
    assert setting.daemon()["containerID"] == before["containerID"]


def test_after_a_reboot_the_node_has_a_new_key_and_has_sent_nothing_in_clear(setting):
    router, old_key = setting.cluster.router, setting.key()
    router.run("nft", f"""
        table bridge overlay {{
            counter clear {{}}
            counter encrypted {{}}
            chain count {{
                type filter hook prerouting priority 0
                udp dport 14789 counter name clear
                ip saddr {setting.machine.address} udp dport 14790 counter name encrypted
            }}
        }}
    """)  # fmt: skip

    setting.root = setting.machine.reboot(setting.root)

    assert_the_pod_is_served(setting)
    wait(lambda: setting.daemon().get("ready"))
    assert setting.key() != old_key
    in_the_kernel = setting.root.shell("nsenter --net=/run/juneau-overlay/netns wg show all public-key")
    assert in_the_kernel.split()[1:] == [setting.key()]
    assert "packets 0 " in router.run("nft", "list counter bridge overlay clear").stdout
    assert "packets 0 " not in router.run("nft", "list counter bridge overlay encrypted").stdout
