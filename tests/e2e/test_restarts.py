"""Node daemons are killed and replaced under load."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final

import pytest

from e2e.cluster.client import Client
from tests.e2e import faults, images, traffic
from tests.e2e.doc_commands import follow
from tests.e2e.objects import pod
from tests.harness.measurements import measure_seconds
from tests.timing.waiting import wait_until

pytestmark = pytest.mark.cluster

_DAEMONS: Final = ("pod", "-n=juneau-system", "-l=app=juneau-node")
_KILL: Final = 'kill -9 $(grep -lx "PPid:.1" /proc/[0-9]*/status | cut -d/ -f3)'
"""The daemon is the child of the container's first process. So are the built-in services after a kill."""
_CONNECT: Final = """
import socket, time
link = socket.create_connection(("10.80.0.2", 53), timeout=150)
def ask():
    link.sendall(bytes.fromhex("001f 0001 0100 0001 0000 0000 0000") + b"\\7cluster\\5local\\0\\0\\6\\0\\1")
    assert link.recv(999)
ask()
print("started", flush=True)
"""
_WAIT: Final = "try: link.recv(1)\nexcept OSError as error: print(type(error).__name__)"
_UNTIL_TOLD: Final = (
    "import select\nwhile not select.select([0], [], [], 0.1)[0]: ask()\nprint('all answered')"
)
_GO_ON: Final = "for _ in range(50): ask(); time.sleep(0.1)\nprint('all answered')"


@pytest.fixture(scope="module")
def busy(juneau: Client) -> Iterator[Client]:
    traffic.create(juneau)
    yield juneau
    traffic.delete(juneau)


@pytest.mark.measures
def test_killed_daemons_interrupt_no_traffic(busy: Client, say: Callable[[str], None]) -> None:
    """Twice, because the kubelet would wait ten seconds the second time.

    A connection to DNS outlives the daemon. If the services are killed too, a waiting client gets a reset.
    The client's node comes first, because DNS closes a connection that is idle for ten seconds.
    """
    on_nodes = (f"--field-selector=spec.nodeName={node.name}" for node in busy.nodes)
    daemons = [busy.kubectl("get", *_DAEMONS, on_node, "-o=name").strip() for on_node in on_nodes]
    with traffic.undisturbed(busy, say, new_pods=False):
        for kills, code, end in (1, _UNTIL_TOLD, "all answered"), (2, _WAIT, "ConnectionResetError"):
            with traffic.running(busy, "red", "python3", "-c", _CONNECT + code) as waiting:
                for daemon in daemons:
                    busy.kubectl("exec", "-n=juneau-system", daemon, "--", "sh", "-c", _KILL, check=False)
                    wait_until(lambda: _kills(busy, daemon) == kills)  # noqa: B023
                    wait_until(lambda: _logged(busy, daemon, "services of this daemon answer") > kills)  # noqa: B023
                assert waiting.communicate("\n", timeout=180)[0] == f"{end}\n"
    assert [_kills(busy, daemon) for daemon in daemons] == [2, 2]


def _kills(cluster: Client, daemon: str) -> int:
    return _logged(cluster, daemon, "daemon was killed by signal 9")


def _logged(cluster: Client, daemon: str, text: str) -> int:
    return cluster.kubectl("logs", "-n=juneau-system", daemon).count(text)


@pytest.mark.measures
def test_a_daemon_that_terminates_waits_for_open_connections(busy: Client) -> None:
    first = (*_DAEMONS, f"--field-selector=spec.nodeName={busy.nodes[0].name}")
    with traffic.running(busy, "red", "python3", "-c", _CONNECT + _GO_ON) as client:
        with measure_seconds("cluster.drain"):
            busy.kubectl("delete", *first)
        assert client.communicate(timeout=180)[0] == "all answered\n"
    traffic.wait_for_daemons(busy)


def test_known_names_resolve_while_the_daemons_container_is_down(busy: Client) -> None:
    in_pod = "exec", f"-n={traffic.NAMESPACE}", "red-server", "--"
    before = busy.kubectl(*in_pod, "getent", "ahosts", "red")
    assert before.startswith("10.80.0.12 ")
    with faults.daemon_down(busy):
        uncached = "dig", "+time=1", "+tries=1", "cluster.local"  # each query has another cookie
        wait_until(lambda: "timed out" in busy.kubectl(*in_pod, *uncached, check=False))
        assert busy.kubectl(*in_pod, "getent", "ahosts", "red") == before


def test_an_upgrade_with_a_missing_image_changes_nothing(busy: Client) -> None:
    before = busy.kubectl("get", *_DAEMONS, "-o=name")
    # Only with strict tenancy does every tenant's Pod need this image.
    missing = {"initImage": "localhost/missing:1", "tenancy": {"strict": True}}
    with pytest.raises(RuntimeError, match="juneau-preflight: not done after 3 s"):
        follow(busy, "upgrade", node={"waitSeconds": 3}, **missing)
    assert busy.kubectl("get", *_DAEMONS, "-o=name") == before


@pytest.mark.measures
def test_helm_upgrade_interrupts_no_traffic(busy: Client, image: Path, say: Callable[[str], None]) -> None:
    """It replaces all of juneau's Pods, because it names the image by its digest."""
    name, digest = images.manifest(image)
    for node in busy.nodes:
        node.run("ctr", "-n=k8s.io", "images", "tag", "--force", name, f"{name.rpartition(':')[0]}@{digest}")
    with (
        traffic.undisturbed(busy, say, new_pods=True),
        traffic.no_query_lost(busy, say),
        ThreadPoolExecutor() as pool,
    ):
        upgrade = pool.submit(follow, busy, "upgrade", image={"digest": digest})
        logs = "logs", "-n=juneau-system", "-l=app=juneau-node", "--tail=5", "--ignore-errors"
        wait_until(lambda: upgrade.done() or "another daemon asks" in busy.kubectl(*logs, check=False))
        busy.apply(*(pod(node.name, node.name, traffic.NAMESPACE, subnet="gold") for node in busy.nodes))
        upgrade.result()
        traffic.wait_for_daemons(busy)
    for node in busy.nodes:  # these Pods have started during the handover
        busy.kubectl("wait", "--for=condition=Ready", f"-n={traffic.NAMESPACE}", f"pod/{node.name}")
        assert "10.80.0.12" in busy.kubectl(
            "exec", f"-n={traffic.NAMESPACE}", node.name, "--", "getent", "ahosts", "gold"
        )
    running = busy.kubectl("get", *_DAEMONS, "-o=jsonpath={.items[*].spec.containers[0].image}")
    assert running.split() == [f"juneau@{digest}"] * len(busy.nodes)
