"""Our program runs before those that others attach to a Pod's interface, and theirs stay attached."""

import re
from pathlib import Path

import pytest

from juneau.model.ids import TenantId
from juneau.packetplane import tc_filters
from juneau.packetplane.bpf import tcx
from tests.packetplane.plane_harness import run, world
from tests.stand_ins.other_bpf_programs import add_filter, add_tcx, displace
from tests.timing.waiting import wait_until

pytestmark = pytest.mark.root

NEIGHBOUR = "10.80.0.11"


@pytest.fixture(scope="module")
def harness():
    with world() as made:
        made.pod(made.subnet(TenantId(7, 70), "10.80.0.1/24"), NEIGHBOUR)
        made.apply()
        yield made


@pytest.fixture
def pod(harness):
    made = harness.pod(harness.subnets[0], "10.80.0.10")
    harness.apply()
    yield made
    harness.remove_pod(made)
    harness.apply()


@pytest.fixture
def without_tcx(monkeypatch):
    """As on Linux 6.1. List it before `pod`."""
    monkeypatch.setattr(tcx, "first_program", lambda ifindex: None)


def filters(pod):
    """Return the handle and the name of each filter, in the order in which they run."""
    shown = run("tc", "filter", "show", "dev", pod.nic.ifname, "ingress").stdout
    return [" ".join(pair) for pair in re.findall(r"handle 0x(\w+) (?:\w+:)?(\w+)", shown)]


def links(harness):
    return sorted(Path(harness.settings.pin_path).glob(tcx.PINS))


def test_with_tcx_later_programs_and_filters_do_not_displace_ours(harness, pod):
    add_tcx(pod.nic.ifindex, first=False)
    add_filter(pod.nic.ifindex, handle=1)
    assert pod.pings(NEIGHBOUR)
    assert harness.plane.keep_first() == []

    harness.apply()
    assert filters(pod) == ["1 agent"]


def test_a_tcx_program_that_insists_is_named_and_becomes_the_second(harness, pod):
    add_tcx(pod.nic.ifindex, first=True)
    agent = tcx.first_program(pod.nic.ifindex)
    assert harness.plane.keep_first() == [
        (pod.nic.ifname, f"the tcx program 'agent' (id {agent}) ran first", "")
    ]
    assert pod.pings(NEIGHBOUR)
    assert harness.plane.keep_first() == []

    # At a rollback, an earlier release removes the pins that end like this and that it does not know.
    [link] = Path(harness.settings.pin_path).glob(f"*_{pod.nic.ifindex}_map")
    link.unlink()
    wait_until(lambda: tcx.first_program(pod.nic.ifindex) == agent)
    assert filters(pod) == ["1 pod_egress"]


def test_we_stay_first_without_a_daemon_and_the_next_one_replaces_the_program(harness, pod):
    add_tcx(pod.nic.ifindex, first=False)
    earlier = tcx.first_program(pod.nic.ifindex)
    harness.plane.close(keep_pins=True)
    assert pod.pings(NEIGHBOUR)

    harness.open()
    harness.apply()
    later = tcx.first_program(pod.nic.ifindex)
    assert later != earlier
    assert tcx.program_name(later) == "pod_egress"


def test_the_link_of_a_deleted_pod_is_unpinned(harness):
    before = links(harness)
    pod = harness.pod(harness.subnets[0], "10.80.0.12")
    harness.apply()
    harness.remove_pod(pod)
    assert harness.plane.keep_first() == []

    harness.apply()
    assert links(harness) == before


@pytest.mark.parametrize(
    ("handle", "afterwards"), [(2, ["1 pod_egress", "2 agent"]), (1, ["2 pod_egress", "1 agent"])]
)
def test_without_tcx_our_filter_moves_in_front(harness, without_tcx, pod, handle, afterwards):
    add_filter(pod.nic.ifindex, handle)
    cause = f"the TC filter 'agent' (priority 1, handle 0x{handle}) ran first"
    assert harness.plane.keep_first() == [(pod.nic.ifname, cause, "")]
    assert filters(pod) == afterwards
    assert pod.pings(NEIGHBOUR)

    tc_filters.detach([pod.nic.ifindex])
    assert filters(pod) == [f"{handle} agent"]


def test_without_tcx_a_filter_that_leaves_no_room_is_reported_until_it_goes(harness, without_tcx, pod):
    run("tc", "filter", "del", "dev", pod.nic.ifname, "ingress")
    add_filter(pod.nic.ifindex, handle=1, protocol=0x0800)
    [displacement] = harness.plane.keep_first()
    assert "leaves no room before it: give it a priority above 1" in displacement.failure
    assert filters(pod) == ["1 agent"]

    run("tc", "qdisc", "del", "dev", pod.nic.ifname, "clsact")
    assert harness.plane.keep_first() == [(pod.nic.ifname, "another program has removed the TC filter", "")]
    assert pod.pings(NEIGHBOUR)


def test_the_tap_of_a_worker_is_kept_too(harness):
    name = f"{harness.settings.tap_name}w"
    tap = harness.plane.open_worker_tap(name)
    try:
        displace(tap.ifindex)
        assert [displacement.ifname for displacement in harness.plane.keep_first()] == [name]
        assert harness.plane.keep_first() == []
    finally:
        tap.close()
    assert harness.plane.keep_first() == []
