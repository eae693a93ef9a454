"""A packet plane takes over the maps of another version."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from contextlib import closing
from ipaddress import IPv4Address

import pytest

from juneau.model.ids import TenantId
from juneau.packetplane import (
    PlaneError,
    tc_filters,
)
from juneau.packetplane.bpf import abi, bpffs
from juneau.packetplane.bpf.maps import BpfMap, MapInfo, map_info, possible_cpus
from tests.packetplane.plane_endpoints import PORT, TARGET, echo, flows, hello, running, say
from tests.packetplane.plane_harness import new_settings, world
from tests.stand_ins import plane_objects as objects

pytestmark = pytest.mark.root

SHORT = MapInfo(map_type=1, key_size=4, value_size=8, max_entries=16, map_flags=0)
LONG = SHORT._replace(key_size=8, value_size=16)
PER_CPU_HASH = 5
ENDPOINT = "10.80.255.2"
CLIENT = f"""
import socket, sys
link = socket.create_connection(("{ENDPOINT}", {PORT}), timeout=60).makefile("rw")
link.readline()
for line in sys.stdin:
    link.write(line); link.flush(); print(link.readline().strip())
"""
LATE_CLIENT = f"""
import select, socket
link = socket.socket(); link.setblocking(False)
input(); link.connect_ex(("{ENDPOINT}", {PORT}))
print("connected" if select.select([], [link], [], 0.1)[1] else "waiting")
input(); link.settimeout(60); link.sendall(b"late\\n")
print(list(zip(range(2), link.makefile()))[1][1].strip())
"""


@pytest.fixture
def pins() -> Iterator[str]:
    path = new_settings().pin_path
    bpffs.ensure_directory(path)
    yield path
    bpffs.remove_pins(path)
    assert not os.path.exists(path)


def take_over(pins: str, info: MapInfo, switch: Callable[[], None] = lambda: None) -> closing[BpfMap]:
    with bpffs.open_maps({"nic_map": info}, pins, switch):
        pass
    spec = abi.MapSpec("nic_map", info.key_size, info.value_size, info.max_entries)
    return closing(BpfMap.open(pins, spec, per_cpu=possible_cpus() if info.map_type == PER_CPU_HASH else 0))


def test_new_fields_are_zero_also_in_entries_of_the_last_moment(pins: str) -> None:
    with take_over(pins, SHORT) as old:
        old.set(b"key1", b"value--1")
        with take_over(pins, LONG, lambda: old.set(b"key2", b"value--2")) as new:
            assert new.items() == {b"key%d" % n + bytes(4): b"value--%d" % n + bytes(8) for n in (1, 2)}


def test_late_changes_are_copied_unless_the_new_programs_were_faster(pins: str) -> None:
    def switch() -> None:
        for key in (b"key1", b"key2"):
            old.set(key, b"from old")
        BpfMap(fds["nic_map"], old.spec, max_entries=32).set(b"key2", b"from new")

    larger = SHORT._replace(max_entries=32)
    with take_over(pins, SHORT) as old:
        old.set(b"key1", b"at first")
        with bpffs.open_maps({"nic_map": larger}, pins, switch) as fds:
            pass
    with take_over(pins, larger) as new:
        assert new.items() == {b"key1": b"from old", b"key2": b"from new"}


def test_a_map_that_only_another_version_has_is_removed(pins: str) -> None:
    with bpffs.open_maps({"later_map": SHORT}, pins):
        pass
    with take_over(pins, SHORT):
        assert os.listdir(pins) == ["nic_map"]


def test_a_rollback_leaves_out_keys_that_use_new_fields(pins: str, caplog: pytest.LogCaptureFixture) -> None:
    with take_over(pins, LONG) as new:
        new.set(b"key1" + bytes(4), b"value--1and more")
        new.set(b"key2more", b"value--2and more")
    with take_over(pins, SHORT) as old:
        assert old.items() == {b"key1": b"value--1"}
    assert "1 entries are left out" in caplog.text


@pytest.mark.parametrize("map_type", [1, 9], ids=["hash", "lru"])
def test_a_preallocated_map_is_kept_and_a_rollback_copies_into_one(pins: str, map_type: int) -> None:
    earlier = SHORT._replace(map_type=map_type, max_entries=4_096)
    current = earlier._replace(map_type=1, map_flags=1)
    with take_over(pins, current) as first:
        first.set(b"key1", b"value--1")
    with take_over(pins, earlier) as old, take_over(pins, current) as kept:
        assert map_info(kept.fd) == earlier
        old.set(b"key2", b"value--2")
        assert kept.items() == {b"key1": b"value--1", b"key2": b"value--2"}


def test_the_flow_counts_of_0_6_0_move_into_one_map(pins: str) -> None:
    earlier = MapInfo(map_type=1, key_size=4, value_size=4, max_entries=16, map_flags=1)
    counts = {"endpoint_load_map": 10, "policy_load_map": 20, "conntrack_load_map": 30, "total_load_map": 40}
    with bpffs.open_maps(dict.fromkeys(counts, earlier), pins) as fds:
        for name, count in counts.items():
            BpfMap(fds[name], abi.MapSpec(name, 4, 4, 16), max_entries=16).set(abi.u32(2), abi.u32(count))

    with bpffs.open_maps({"endpoint_load_map": earlier._replace(key_size=8)}, pins):
        pass
    assert os.listdir(pins) == ["endpoint_load_map"]
    with closing(BpfMap.open(pins, abi.ENDPOINT_LOAD_MAP)) as merged:
        assert merged.items() == {
            abi.LoadTable.ENDPOINT.key(2): abi.u32(10),
            abi.LoadTable.POLICY.key(2): abi.u32(20),
            abi.LoadTable.CONNTRACK.key(2): abi.u32(30),
            abi.LoadTable.TOTALS.key(2): abi.u32(40),
        }


def test_each_cpu_keeps_its_value(pins: str) -> None:
    values = [b"%8d" % cpu for cpu in range(possible_cpus())]
    with take_over(pins, SHORT._replace(map_type=PER_CPU_HASH)) as old:
        old.set(b"key1", b"".join(values))
    with take_over(pins, LONG._replace(map_type=PER_CPU_HASH)) as new:
        assert new.get(b"key1" + bytes(4)) == b"".join(value + bytes(8) for value in values)


def test_programs_that_the_kernel_rejects_change_nothing(pins: str) -> None:
    with take_over(pins, SHORT) as old:
        with pytest.raises(PlaneError), bpffs.open_maps({"nic_map": LONG}, pins):
            raise PlaneError("load program")
        old.set(b"key1", b"value--1")
    with take_over(pins, SHORT) as same:
        assert same.get(b"key1") == b"value--1"


def test_a_connection_through_an_endpoint_survives_if_all_maps_are_replaced(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The new plane has no objects of the cluster, as if the API server were unreachable."""
    tenant, cluster_ip = TenantId(7, 70), IPv4Address("10.96.0.1")
    with world() as made:
        subnet = made.subnet(tenant, "10.80.0.1/24")
        made.put(objects.route_table(tenant, objects.route("10.80.255.0/28", "vpcEndpoint")))
        client, server = made.pod(subnet, "10.80.0.10"), made.pod(subnet, "10.80.0.11")
        made.apply()
        made.put(*objects.service(tenant, cluster_ip, (PORT, TARGET), [server.ip]))
        made.put(objects.endpoint(tenant, ENDPOINT, cluster_ip))
        larger = {name: size + 1 for name, size in abi.map_sizes(made.settings.flow_entries).items()}
        replace_all = tc_filters.replace_all

        def connect_and_switch(programs):
            assert say(late, "") == "waiting"  # the new programs would not know its flow
            replace_all(programs)

        monkeypatch.setattr(tc_filters, "replace_all", connect_and_switch)
        with (
            echo(server, "server"),
            running(client, CLIENT) as connected,
            running(client, LATE_CLIENT) as late,
        ):
            assert say(connected, "before") == "before"
            made.plane.close(keep_pins=True)
            monkeypatch.setattr(abi, "map_sizes", lambda _: larger)
            made.open()
            assert say(connected, "after") == "after"
            assert say(late, "") == "late"
            assert hello(client, ENDPOINT)[0] == "server"
            assert len(flows(made)) == 3  # so the attached programs use the new maps
