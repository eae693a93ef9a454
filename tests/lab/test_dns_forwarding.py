"""Pods ask for new outside names. The nameservers are stand-ins on the loopback of an isolated host."""

import json
import os
from contextlib import ExitStack
from pathlib import Path

import pytest

from bench import load
from bench.model import SERVER_CPU, Settings
from bench.netns import within
from bench.peers.process import installed, serving
from juneau.lab.network import namespaces
from juneau.lab.state import find_pod
from tests.harness.measurements import effort, measure
from tests.lab.dns_lab import dig, is_cached
from tests.lab.isolated_host import isolated_host
from tests.lab.labcli import pod, resident
from tests.manifests.manifest_text import subnet, vpc
from tests.timing.waiting import wait_until

pytestmark = [pytest.mark.root, pytest.mark.slow]

FIRST, SECOND = "127.0.0.53", "127.0.0.54"
ANSWERS = {FIRST: "192.0.2.1", SECOND: "192.0.2.2"}
DNSMASQ = "-k --conf-file=/dev/null --pid-file --user=root --no-resolv --no-hosts -z --local-ttl=3000"
CLIENT_CPU = Settings(pin=effort(test=False, bench=True)).client()
NAMESERVER_CPU = [*CLIENT_CPU, "nice", "-n", "-20"] if CLIENT_CPU else []
"""For measurements: a real nameserver takes no CPU from the node, and does not wait for the flooding Pod."""
OWN_RESOLV_CONF = """
from pathlib import Path
from juneau.supervision import nameservers
nameservers._RESOLV_CONF = nameservers._REAL_RESOLV_CONF = Path(__file__).with_name("resolv.conf")
"""
BURST = r"""
import socket
sockets = [socket.socket(type=socket.SOCK_DGRAM) for _ in range(1000)]
for n, each in enumerate(sockets):
    each.settimeout(60)
    each.sendto(b"id\1\0\0\1\0\0\0\0\0\0\4b%03d\7example\0\0\1\0\1" % n, ("10.80.0.2", 53))
print(*{socket.inet_ntoa(each.recv(512)[-4:]) for each in sockets})
"""


def use_nameservers(lab, *servers, more=""):
    """Replace the file, as a network manager does."""
    Path(lab.write("".join(f"nameserver {each}\n" for each in servers) + more, "new")).replace(
        lab.folder / "resolv.conf"
    )


@pytest.fixture(scope="module")
def shared(tmp_path_factory):
    with isolated_host(tmp_path_factory.mktemp("forwarding")) as lab, ExitStack() as servers:
        for server, answer in ANSWERS.items():
            options = *DNSMASQ.split(), f"--listen-address={server}", f"--address=/#/{answer}"
            servers.enter_context(
                serving([*NAMESERVER_CPU, *within(lab.netns), installed("dnsmasq"), *options])
            )
        wait_until(lambda: all(each in lab.shell("ss -Hlun") for each in ANSWERS))
        use_nameservers(lab, FIRST)
        lab.write(OWN_RESOLV_CONF, "sitecustomize.py")
        lab.env["PYTHONPATH"] = str(lab.folder)
        pods = pod("blue", "blue") + pod("green", "green") + pod("flooder", "blue")
        spec = "{service: {consume: true}, virtualServices: {dns: {allow: ['*']}}}"
        vpcs = "".join(f"---\n{vpc(name, spec)}\n---\n{subnet(name, name)}\n" for name in ("blue", "green"))
        lab.up(vpcs + pods, "--service", f"{Path(__file__).with_name('handlers.py')}:Handlers")
        yield lab


def test_a_thousand_queries_at_once_are_answered(shared):
    assert shared.ok_in_pod("blue", "python3", "-E", "-c", BURST).strip() == ANSWERS[FIRST]


def test_a_new_pod_leaves_the_search_list_of_an_outside_name_in_the_kernel_cache(shared):
    def ask():
        assert shared.ok_in_pod("blue", "getent", "ahostsv4", "www.example").startswith(ANSWERS[FIRST])

    def hits_for_seconds():
        """The resolver sees a name in three different seconds before it leaves it to BPF."""
        return is_cached(shared, lambda: (ask(), shared.ok_in_pod("blue", "sleep", "1"), ask()))

    wait_until(hits_for_seconds)
    name = "10-80-0-77.default.pod.cluster.local"
    assert dig(shared, name) == ""
    shared.ok("apply", "-f", shared.write(pod("new", "blue", "10.80.0.77"), "new.yaml"))
    wait_until(lambda: dig(shared, name) == "10.80.0.77")
    assert is_cached(shared, ask)


def test_dns_and_workers_follow_a_replaced_resolv_conf(shared):
    of_worker = Path(f"/proc/{shared.pids()[-1]}/root/etc/resolv.conf")
    wait_until(lambda: is_cached(shared, lambda: dig(shared, "moved.example")))
    use_nameservers(shared, SECOND, "192.0.2.53", more="search new.example\n")
    wait_until(lambda: dig(shared, "moved.example") == ANSWERS[SECOND])
    expected = "nameserver 10.96.0.10\nsearch svc.cluster.local cluster.local new.example\n"
    wait_until(lambda: of_worker.read_text() == expected)
    use_nameservers(shared, FIRST)
    wait_until(lambda: dig(shared, "moved.example") == ANSWERS[FIRST])


@pytest.mark.measures
@pytest.mark.parametrize("neighbour", ["green", "blue"], ids=["another VPC", "the same Subnet"])
def test_a_neighbours_queries_are_forwarded_during_a_flood(shared, neighbour):
    """The client fails if one of them is lost or gets an error."""
    flooder = str(namespaces.path(find_pod(shared.settings, "flooder").netns))
    before = resident(services := shared.status()["servicesPid"])
    if CLIENT_CPU:
        os.sched_setaffinity(services, {SERVER_CPU})
    options = f"10.80.0.2 53 {effort(test=0.3, bench=4)} -r 250 -c 512".split()
    found = json.loads(
        shared.ok_in_pod(
            neighbour, *CLIENT_CPU, str(load.program()), "flood", *options, flooder, f"{neighbour}.example"
        )
    )
    assert found["flood_per_s"] > 0
    measure("dns_flood.p99", found["p99_us"] / 1e3)
    measure("dns_flood.memory", (resident(services) - before) / 2**20)
