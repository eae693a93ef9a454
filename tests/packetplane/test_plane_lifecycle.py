"""Starting, restarting and closing a packet plane, and cleaning up after a crash."""

from __future__ import annotations

import asyncio
import gc
import os
import secrets
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from ipaddress import IPv4Address
from pathlib import Path

import pytest

from juneau.model.ids import Protocol, ServiceSpec, TenantId, VirtualAddr
from juneau.packetplane import Nic, PlaneError, PlaneSettings, tc_filters
from juneau.packetplane.bpf import abi
from juneau.packetplane.bpf.maps import open_pin
from juneau.packetplane.io.tap import claim
from juneau.packetplane.maps import pinned_map_readers
from juneau.packetplane.plane import PacketPlane, cleanup
from tests.packetplane.mini_tcp import MiniTcp
from tests.packetplane.plane_harness import VIP_MAC, PlaneHarness, delete_pod, new_settings, run
from tests.timing.waiting import WAIT_TIMEOUT_S, until

pytestmark = pytest.mark.root

ONE = TenantId(7, 1)
SPEC = ServiceSpec(1001, ONE, VirtualAddr(IPv4Address("10.80.0.3"), 80, Protocol.TCP), VIP_MAC)


@contextmanager
def two_pods(settings: PlaneSettings) -> Iterator[PlaneHarness]:
    """A packet plane with two Pods. The test closes the plane; leftovers are removed at the end."""
    made = PlaneHarness(settings)
    try:
        subnet = made.subnet(ONE, "10.80.0.1/24")
        made.pod(subnet, "10.80.0.10")
        made.pod(subnet, "10.80.0.11")
        made.vip(subnet, "10.80.0.3")
        made.apply()
        yield made
    finally:
        for pod in made.pods:
            delete_pod(pod)
        cleanup(settings)


def kernel_objects(made: PlaneHarness) -> list[str]:
    """Return the TAP, pin directory, filters and qdiscs of this packet plane that exist."""
    settings = made.settings
    found = [settings.tap_name] if os.path.exists(f"/sys/class/net/{settings.tap_name}") else []
    found += [settings.pin_path] if os.path.exists(settings.pin_path) else []
    for pod in made.pods:
        found += run("tc", "filter", "show", "dev", pod.nic.ifname, "ingress").stdout.splitlines()[:1]
        found += ["clsact"] if "clsact" in run("tc", "qdisc", "show", "dev", pod.nic.ifname).stdout else []
    return found


def map_keys(settings: PlaneSettings, spec: abi.MapSpec) -> set[bytes]:
    opened = pinned_map_readers.open_map(settings, spec)
    try:
        return set(opened.keys())
    finally:
        opened.close()


def test_close_removes_everything() -> None:
    with two_pods(new_settings()) as made:
        assert len(kernel_objects(made)) == 2 + 2 * len(made.pods)
        made.plane.close()
        assert kernel_objects(made) == []


def test_cleanup_after_a_crash_lists_what_it_removed() -> None:
    with two_pods(new_settings()) as made:
        made.plane.close(keep_pins=True)
        removed = cleanup(made.settings)
        assert kernel_objects(made) == []
        assert f"tap {made.settings.tap_name}" in removed
        assert f"pin {made.settings.pin_path}/nic_map" in removed
        assert len([line for line in removed if line.startswith("filter of")]) == 2
        assert cleanup(made.settings) == []


def test_a_restart_reuses_tap_and_maps_and_removes_stale_entries() -> None:
    with two_pods(new_settings()) as made:
        made.plane.bind_service(SPEC)
        ifindex = made.plane.tap_ifindex
        made.plane.close(keep_pins=True)
        assert made.pods[0].pings(made.pods[1].ip)
        held = {spec: map_keys(made.settings, spec) for spec in abi.MAPS}
        made.open()
        try:
            assert made.plane.tap_ifindex == ifindex
            assert {spec: map_keys(made.settings, spec) for spec in abi.MAPS} == held
            made.remove_pod(made.pods[1])
            made.apply()
            assert len(map_keys(made.settings, abi.NIC_MAP)) == 1
            assert map_keys(made.settings, abi.VIRTUAL_SERVICE_MAP) == {
                abi.VirtualServiceKey(1, ip.packed, 0, 0).pack()
                for ip in (made.subnets[0].gateway, SPEC.addr.ip)
            }
        finally:
            made.plane.close()


def test_maps_of_another_layout_are_replaced() -> None:
    with two_pods(new_settings(flow_entries=64)) as made:
        made.plane.close(keep_pins=True)
        larger = replace(made.settings, flow_entries=128)
        plane = PacketPlane.open(larger)
        flows = pinned_map_readers.open_map(larger, abi.FLOW_MAP)
        assert flows.max_entries == 128
        flows.close()
        plane.close()


def test_a_second_plane_of_the_same_name_is_refused_without_disturbing_the_first() -> None:
    with two_pods(new_settings()) as made:
        with pytest.raises(PlaneError, match=f"open tap {made.settings.tap_name}.*another juneau"):
            PacketPlane.open(made.settings)
        assert made.pods[0].pings(made.pods[1].ip)
        assert len(kernel_objects(made)) == 2 + 2 * len(made.pods)
        made.plane.close()


CLAIM = """
import os, sys
from juneau.packetplane.io.tap import claim
user, name = sys.argv[1:]
os.setuid(int(user))
claim(name)
print("claimed", flush=True)
sys.stdin.read()
"""


def test_only_root_can_claim_a_name_and_only_once() -> None:
    name = secrets.token_hex(6)

    def process(user: int) -> subprocess.Popen[str]:
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
        return subprocess.Popen([sys.executable, "-c", CLAIM, str(user), name], text=True, **pipes)

    assert "PermissionError" in process(65_534).communicate(timeout=WAIT_TIMEOUT_S)[1]
    with process(0) as holder:
        assert holder.stdout is not None
        assert holder.stdout.readline() == "claimed\n"
        with pytest.raises(OSError, match="busy"):
            claim(name)
        holder.kill()
    os.close(claim(name))


ATTACH = """
import os, sys
from juneau.packetplane.io import tap
device = os.open("/dev/net/tun", os.O_RDWR)  # which most distributions let everybody open
os.setuid(65_534)
os.open = lambda *_: device
tap._attach(sys.argv[1], True)
"""


def test_other_users_cannot_attach_to_the_tap() -> None:
    """They would read what Pods send to services."""
    plane = PacketPlane.open(new_settings())
    try:
        program = [sys.executable, "-c", ATTACH, plane.settings.tap_name]
        done = subprocess.run(program, capture_output=True, text=True, timeout=WAIT_TIMEOUT_S, check=False)
        assert "PermissionError: [Errno 1] Operation not permitted" in done.stderr
    finally:
        plane.close()


def test_a_directory_for_pins_that_other_users_can_change_is_refused() -> None:
    settings = new_settings()
    directory = Path(settings.pin_path)
    directory.mkdir()  # as every user can below /sys/fs/bpf
    os.chown(directory, 65_534, 65_534)
    text = f"pin maps in {directory}: other users can change this directory \\(remove it"
    with pytest.raises(PlaneError, match=text):
        PacketPlane.open(settings)
    cleanup(settings)
    PacketPlane.open(settings).close()


def test_closing_one_plane_does_not_affect_another() -> None:
    with two_pods(new_settings()) as made, two_pods(new_settings()) as other:
        made.plane.close()
        cleanup(made.settings)
        assert len(kernel_objects(other)) == 2 + 2 * len(other.pods)
        other.plane.close()


def test_a_compiler_error_is_reported_and_everything_removed(tmp_path: Path) -> None:
    (tmp_path / "pod_egress.c").write_text("int pod_egress(struct __sk_buff *skb) { return nonsense; }")
    settings = new_settings(bpf_source=tmp_path)
    with pytest.raises(PlaneError, match=r"use of undeclared identifier 'nonsense'"):
        PacketPlane.open(settings)
    assert cleanup(settings) == []


async def test_the_reader_recovers_if_the_tap_is_removed() -> None:
    with two_pods(new_settings()) as made:
        plane = made.plane
        stack = MiniTcp(plane.send, plane.link)
        plane.start(asyncio.get_running_loop(), {7: stack}.get)
        old = plane.tap_ifindex
        await asyncio.to_thread(tc_filters.remove_link, made.settings.tap_name)
        await until(lambda: plane.counters["rx.reopened"])
        assert plane.tap_ifindex != old
        await asyncio.to_thread(made.pods[0].pings, "10.80.0.3", "-W", "0.1")
        await until(lambda: bool(stack.seen))
        assert [packet.proto for packet in stack.seen] == [1]
        assert plane.counters["rx.read_error"] == 1
        await asyncio.to_thread(plane.close)
        assert kernel_objects(made) == []


async def test_apply_in_a_thread_keeps_services_that_are_bound_meanwhile() -> None:
    """`apply` runs in a thread while the event loop binds and unbinds a service."""
    with two_pods(new_settings()) as made:
        plane = made.plane
        stack = MiniTcp(plane.send, plane.link)
        plane.start(asyncio.get_running_loop(), {7: stack}.get)
        key = abi.VirtualServiceKey(1, SPEC.addr.ip.packed, 80, 6).pack()
        for _ in range(5):
            applied = asyncio.create_task(asyncio.to_thread(made.apply))
            for _ in range(20):
                made.bind(SPEC)
                made.unbind(SPEC)
                await asyncio.sleep(0)
            made.bind(SPEC)
            await applied
            assert key in map_keys(made.settings, abi.VIRTUAL_SERVICE_MAP)
            made.unbind(SPEC)
        await asyncio.to_thread(plane.close)


def test_close_leaves_no_descriptor_open() -> None:
    gc.collect()  # or it may close what earlier tests have left
    before = len(os.listdir("/proc/self/fd"))
    with two_pods(new_settings()) as made:
        made.plane.close()
    assert len(os.listdir("/proc/self/fd")) == before


def test_a_tap_name_that_is_too_long_is_refused() -> None:
    with pytest.raises(PlaneError, match=r"allowed 1\.\.15"):
        PacketPlane.open(PlaneSettings(tap_name="a-name-that-is-too-long"))


@pytest.fixture(scope="module")
def shared() -> Iterator[PlaneHarness]:
    """For tests that leave the packet plane as it was."""
    with two_pods(new_settings()) as made:
        yield made
        made.plane.close()


def test_the_tap_has_no_addresses_and_no_ipv6(shared: PlaneHarness) -> None:
    name = shared.settings.tap_name
    assert Path(f"/proc/sys/net/ipv6/conf/{name}/disable_ipv6").read_text().strip() == "1"
    shown = run("ip", "-d", "addr", "show", "dev", name).stdout
    assert "inet" not in shown
    assert "persist on" in shown
    assert "mtu 1450" in shown


def test_counters_and_flows_are_readable_from_the_pinned_maps(shared: PlaneHarness) -> None:
    before = shared.plane.passes()["switched"]
    assert shared.pods[0].pings(shared.pods[1].ip)
    assert shared.plane.passes()["switched"] == before + 2
    assert shared.plane.flows() == []


def test_opening_a_map_without_a_plane_raises_an_error() -> None:
    with pytest.raises(PlaneError, match="is the plane up"):
        pinned_map_readers.open_map(new_settings(), abi.FLOW_MAP)


def test_descriptors_of_pinned_maps_are_closed_on_exec(shared: PlaneHarness) -> None:
    fd = open_pin(f"{shared.settings.pin_path}/nic_map")
    assert not os.get_inheritable(fd)
    os.close(fd)


def test_a_missing_interface_is_reported_and_the_others_work(shared: PlaneHarness) -> None:
    ghost = Nic(2**30, "jt-ghost", ONE, IPv4Address("10.80.0.66"), VIP_MAC)
    with pytest.raises(PlaneError, match="attach filter to jt-ghost"):
        shared.features.sync([ghost, *(pod.nic for pod in shared.pods)])
    assert shared.pods[0].pings(shared.pods[1].ip)
    shared.apply()


def test_apply_repairs_maps_and_filters_that_others_changed(shared: PlaneHarness) -> None:
    shared.bind(SPEC)
    wanted = map_keys(shared.settings, abi.VIRTUAL_SERVICE_MAP)
    services = pinned_map_readers.open_map(shared.settings, abi.VIRTUAL_SERVICE_MAP)
    for key in wanted:
        services.delete(key)
    services.set(abi.VirtualServiceKey(9, bytes(4), 1, 6).pack(), bytes(abi.VIRTUAL_SERVICE_MAP.value_size))
    services.close()
    tc_filters.detach([shared.pods[0].nic.ifindex])
    shared.apply()
    assert map_keys(shared.settings, abi.VIRTUAL_SERVICE_MAP) == wanted
    assert shared.pods[0].pings(shared.pods[1].ip)
    shared.unbind(SPEC)
