"""With `required`, no packet of the overlay passes between nodes in clear, whatever else fails.

test_encryption_rollout.py has the controls: without encryption, the same capture shows tenants' bytes, and
the same clear frames arrive.
"""

import time
from contextlib import closing
from functools import partial
from ipaddress import IPv4Address

import pytest

from bench.peers.nodes import NODES, SERVER
from juneau.control.api import resources as res
from juneau.control.api.resources.core import NODE_KEY, NODE_READY
from juneau.linux import mounts
from juneau.node import vxlan_check
from juneau.node.networking import wireguard
from juneau.node.networking.netns import run_inside
from juneau.node.observe import client
from juneau.packetplane.bpf import abi
from juneau.packetplane.maps.pinned_map_readers import counters_of, open_map
from tests.lab.encrypted_overlay import EGRESS, MASQUERADE, PODS, SECRET, WIREGUARD_PORT, overlay_in_mode
from tests.timing.waiting import wait_until

pytestmark = [pytest.mark.root, pytest.mark.slow]


@pytest.fixture(scope="module")
def shared():
    with overlay_in_mode("required") as overlay:
        assert overlay.captured().keys() == {"encrypted"}  # since before the first daemon
        yield overlay


@pytest.fixture
def overlay(shared):
    yield shared
    shared.wait_for_paths()
    assert shared.captured().keys() == {"encrypted"}


def check_clear_frame_is_refused(overlay, place):
    def refused():
        with closing(open_map(overlay.plane("two"), abi.COUNTER_MAP)) as counters:
            return counters_of(counters)[abi.PlaneCounter.DROP_NOT_ENCRYPTED]

    assert "clear" not in overlay.captured()
    before = refused()
    with overlay.socket("b") as receiver, overlay.socket("a") as sender:
        receiver.bind(("", 7001))
        overlay.send_clear_frame(place, 7001)
        wait_until(lambda: refused() == before + 1)

        sender.sendto(b"encrypted", (PODS["b"], 7001))
        assert receiver.recv(99) == b"encrypted"
    assert overlay.captured()["clear"] == 2  # our own, to both ports of VXLAN


def test_all_kinds_of_traffic_pass(overlay):
    overlay.check_paths()
    assert wait_until(lambda: overlay.seen_as("egress")) == EGRESS
    assert overlay.resolves("a")
    assert 'juneau_encryption_mode{mode="required"} 1' in overlay.metrics("one")


def test_large_datagrams_of_pods_with_the_old_mtu_arrive(overlay):
    # 1,362 bytes fill the new MTU of 1,390, and 1,422 the old one.
    for place, address, sizes in (("b", PODS["b"], (1362, 1363, 1422, 9000)), ("servers", SERVER, (1422,))):
        with overlay.socket(place) as receiver, overlay.socket("a") as sender:
            receiver.bind(("", 7002))
            for size in sizes:
                sender.sendto(SECRET.ljust(size), (address, 7002))
                assert receiver.recv(65535) == SECRET.ljust(size)


def test_the_link_to_the_host_keeps_the_old_mtu_and_a_new_pod_gets_its_largest_packets(overlay):
    def link():
        return overlay.shell("one", "ip link show juneau0 up 2>/dev/null || true")

    assert " mtu 1450 " in link()
    overlay.shell("one", "ip link set juneau0 down")
    assert " mtu 1450 " in wait_until(link)  # as the daemon has restored it
    overlay.wait_for_paths()

    overlay.shell("a", "ip link set eth0 mtu 1390")
    with overlay.socket("servers") as server, overlay.socket("a") as pod:
        server.bind(("", 7003))
        pod.sendto(b"request", (SERVER, 7003))
        _, client_address = server.recvfrom(99)
        for size in (1362, 1363, 1422):
            server.sendto(SECRET.ljust(size), client_address)
            assert pod.recv(65535) == SECRET.ljust(size)
    overlay.shell("a", "ip link set eth0 mtu 1450")


def test_a_clear_frame_from_a_nodes_address_is_refused(overlay):
    check_clear_frame_is_refused(overlay, "one")


def test_the_private_key_is_in_no_file_log_or_object(overlay):
    tunnel = overlay.tunnel("one")
    private_key = run_inside(tunnel.netns, lambda: wireguard._wg("show", tunnel.name, "private-key"))
    assert len(private_key) == 44

    files = [path for path in overlay.folder.rglob("*") if path.is_file() and path.name != tunnel.netns.name]
    assert overlay.log("one") in files
    published = (
        overlay.call(overlay.store.get(res.Node, "one")),
        client.get(overlay.control("one"), "encryption"),
    )
    assert private_key not in repr(
        [published, overlay.metrics("one"), *(path.read_bytes() for path in files)]
    )


def test_trace_tests_the_encrypted_tunnel(overlay):
    def results_of_two():
        ends = {
            node: vxlan_check.steps(
                NODES[other], b"token", overlay.plane(node).pin_path, overlay.control(node)
            )
            for node, other in (("one", "two"), ("two", "one"))
        }
        steps = [
            {node: overlay.inside(node, partial(next, end)) for node, end in ends.items()} for _ in range(4)
        ]
        return [step["two"] for step in steps]

    sent = [WIREGUARD_PORT, int(IPv4Address(NODES["two"])), 1390]
    wait_until(lambda: results_of_two() == [*sent, 1390])

    with overlay.closed_port("two"):
        assert results_of_two() == [*sent, 0]


def test_an_egress_address_moves(overlay):
    for holder in ("two", "one", "three"):
        overlay.move_address(EGRESS, holder)
        assert wait_until(lambda: overlay.seen_as("egress")) == EGRESS


def test_nodes_with_a_reused_address_a_copied_key_or_junk_cut_nobody_off(overlay):
    real = overlay.claim("two")
    highest_turn = int(time.time())
    others = {
        "dead": (NODES["two"], real._replace(key="A" * 42 + "E=", turn=50).annotation),
        "copy": ("192.0.2.9", real._replace(turn=highest_turn).annotation),
        "nines": (NODES["two"], real._replace(key="B" * 42 + "E=", turn=10**18 - 1).annotation),
        "junk": ("192.0.2.10", "no key\n[Peer]"),
        "down": ("192.0.2.11", "C" * 42 + "E= 0"),
    }
    for name, (address, annotation) in others.items():
        metadata = res.ObjectMeta(name=name, annotations={NODE_KEY: annotation}, labels={NODE_READY: "true"})
        overlay.call(overlay.add_node_object(metadata, address))

    wait_until(lambda: overlay.claim("two").turn > highest_turn and overlay.seen_as("pods"))
    wait_until(lambda: overlay.without_handshake("one") == ["dead", "down", "junk", "nines"])
    assert "juneau_encryption_peers_without_handshake 4" in overlay.metrics("one")
    assert "juneau_encryption_peers_with_handshake 2" in overlay.metrics("one")

    for name in others:
        overlay.call(overlay.store.delete(res.Node, name))
    wait_until(lambda: all(len(overlay.tunnel(node).of_peers("allowed-ips")) == 2 for node in NODES))


def test_a_removed_annotation_interface_or_namespace_is_restored(overlay):
    key = overlay.claim("one").key
    overlay.call(overlay.store.remove_annotation(overlay.call(overlay.store.get(res.Node, "one")), NODE_KEY))
    overlay.shell("one", f"ip link delete {wireguard.INNER_INTERFACE}")
    assert wait_until(lambda: overlay.claim("one")).key == key
    wait_until(lambda: overlay.seen_as("pods"))

    mounts.umount(str(overlay.tunnel("one").netns))
    overlay.provide_wireguard("one")
    wait_until(lambda: overlay.claim("one").key != key)


def test_a_file_of_another_device_is_not_taken_for_the_namespace(overlay, tmp_path):
    file = tmp_path / "netns"
    file.touch()
    mounts.mount("/dev/null", str(file), "none", mounts.MS_BIND)
    try:
        assert not wireguard._is_namespace(file)
    finally:
        mounts.umount(str(file))
    assert wireguard._is_namespace(overlay.tunnel("one").netns)


def test_an_egress_address_leaves_a_dead_holder_which_reboots_with_a_new_key(overlay):
    before = overlay.claim("three")
    overlay.shell("router", "ip link set three down")
    overlay.uninstall("three")  # the kernel loses all that the daemon has made

    overlay.move_address(EGRESS, "two")
    assert wait_until(lambda: overlay.seen_as("egress")) == EGRESS
    assert overlay.claim("three").held == {IPv4Address(EGRESS)}

    overlay.shell("router", "ip link set three up")
    overlay.start_in_mode("three", "required")
    wait_until(lambda: overlay.seen_as("egress of the holder"))  # Pod c sends while its node starts
    assert overlay.claim("three").key != before.key
    overlay.move_address(EGRESS, "three")


def test_nothing_is_clear_without_daemons_firewall_ip_rules_or_namespace(overlay):
    key = overlay.claim("two").key
    for node in ("one", "two"):
        overlay.stop_daemon(node)
    overlay.check_paths()

    # A failover needs the daemons, and fails closed.
    overlay.move_address(EGRESS, "two")
    wait_until(lambda: not overlay.claim("three").held)
    assert overlay.seen_as("egress") is None
    overlay.move_address(EGRESS, "three")

    for node in ("one", "two"):
        overlay.shell(node, f"nft flush ruleset; {MASQUERADE}")
        overlay.shell(node, "ip rule flush; ip rule add priority 32766 lookup main")
    overlay.check_paths("pods", "service", "router")
    for place in ("one", "plain"):
        check_clear_frame_is_refused(overlay, place)

    overlay.inside("one", overlay.tunnel("one").remove)
    assert overlay.seen_as("pods") is None

    for node in ("one", "two"):
        overlay.start_in_mode(node, "required")
    overlay.settle()
    assert overlay.claim("two").key == key
