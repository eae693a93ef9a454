"""Encryption is turned on and off under traffic, one node at a time."""

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from itertools import permutations

import pytest

from bench.model import ROOT
from bench.peers.encrypted_nodes import HANDOVER_FLAGS, kernel_has_wireguard
from bench.peers.nodes import NODES
from juneau.control.api import resources as res
from juneau.control.api.resources.core import NODE_KEY
from tests.e2e import earlier_release
from tests.lab.encrypted_overlay import MASQUERADE, PATHS, PODS, SECRET, check_echo, overlay_in_mode
from tests.timing.waiting import WAIT_TIMEOUT_S, wait_until

pytestmark = [pytest.mark.root, pytest.mark.slow, pytest.mark.timeout(1200)]


@contextmanager
def nothing_lost(overlay):
    """All Pods send datagrams to each other, and ask DNS for names that no cache has. Each must arrive."""
    is_over = threading.Event()

    def exchange():
        rounds = 0
        while not is_over.wait(0.02):
            rounds += 1
            for source, target in permutations(PODS, 2):
                sockets[source].sendto(SECRET, (PODS[target], 7000))
                assert sockets[target].recv(99) == SECRET
            assert not any(overlay.resolves(pod, b"absent%d" % rounds) for pod in PODS)
        return rounds

    with ExitStack() as stack:
        sockets = {pod: stack.enter_context(overlay.socket(pod)) for pod in PODS}
        for each in sockets.values():
            each.bind(("", 7000))
        exchanging = stack.enter_context(ThreadPoolExecutor(1)).submit(exchange)
        stack.callback(is_over.set)
        yield
    rounds = exchanging.result()
    assert rounds > 0
    print(f"{6 * rounds} datagrams, {3 * rounds} queries")


def kinds_on_the_wire(overlay, *paths):
    overlay.captured()
    overlay.check_paths(*paths)
    return overlay.captured().keys()


def check_clear_frames_arrive(overlay):
    overlay.stop_daemon("one")
    overlay.shell("one", f"nft flush ruleset; {MASQUERADE}")
    with overlay.socket("b") as receiver:
        receiver.bind(("", 7001))
        for place in ("one", "plain"):
            overlay.send_clear_frame(place, 7001)
            assert receiver.recv(99) == b"clear"

    overlay.start_in_mode("one", "disabled")
    overlay.settle()
    overlay.wait_for_paths()


def drop_errors_about_the_mtu(overlay):
    """Many networks filter ICMP. An open connection then hangs if its path no longer takes a full segment."""
    chain = (
        "type filter hook output priority 0; icmp type destination-unreachable icmp code frag-needed drop;"
    )
    for node in NODES:
        overlay.shell(node, f"nft 'table ip filtered {{ chain output {{ {chain} }}; }}'")


def check_a_daemon_without_wireguard_leaves_the_node_to_the_old_one(overlay):
    old = overlay.daemons["three"]
    overlay.start_daemon("three", ROOT, *HANDOVER_FLAGS, "--encryption=required")
    new = overlay.daemons["three"]
    overlay.daemons["three"] = old

    assert new.wait(WAIT_TIMEOUT_S) == 1
    assert "the kernel has no WireGuard" in overlay.log("three").read_text()
    assert not overlay.tunnel("three").netns.exists()
    overlay.settle()


def test_encryption_is_turned_on_and_off_without_a_loss(tmp_path):
    def check_old_and_new_connections():
        for connection in connections:
            check_echo(connection)
        overlay.check_paths()

    def roll_out(mode):
        for node in NODES:
            overlay.replace_daemon(node, mode)
            check_old_and_new_connections()

    with overlay_in_mode("disabled") as overlay, ExitStack() as stack:
        assert kinds_on_the_wire(overlay) == {"clear"}
        check_clear_frames_arrive(overlay)

        # Node two has the latest release while node one gets `optional`.
        earlier_release.check_out(tmp_path / "earlier")
        overlay.replace_daemon("two", "disabled", tmp_path / "earlier")
        drop_errors_about_the_mtu(overlay)
        connections = [stack.enter_context(overlay.connection(path))[0] for path in PATHS]
        stack.enter_context(nothing_lost(overlay))

        with overlay.closed_port("three"):
            roll_out("optional")
            wait_until(lambda: overlay.without_handshake("one") == ["three"])
            assert "clear" in kinds_on_the_wire(overlay, "router")
        overlay.wait_for_handshakes()
        wait_until(lambda: kinds_on_the_wire(overlay) == {"encrypted"})

        roll_out("required")
        roll_out("optional")
        assert overlay.captured().keys() == {"encrypted"}

        roll_out("disabled")
        for node in NODES:
            assert not overlay.tunnel(node).netns.exists()
            assert "juneau-nodes1" not in overlay.shell(node, "ip link")
            assert NODE_KEY not in overlay.call(overlay.store.get(res.Node, node)).metadata.annotations

        if not kernel_has_wireguard():
            check_a_daemon_without_wireguard_leaves_the_node_to_the_old_one(overlay)
        check_old_and_new_connections()
