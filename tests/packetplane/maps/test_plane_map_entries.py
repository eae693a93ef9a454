"""The map entries of Subnets, interfaces and virtual addresses, and precedence among claims to one
address."""

from __future__ import annotations

from collections.abc import Sequence
from ipaddress import IPv4Address

import pytest

from bench.scale.fake_kernel import fake_kernel, new_plane
from juneau.model.cluster import ClusterView
from juneau.model.ids import Bound, Mac, Protocol, ServiceSpec, TenantId, Vip, VirtualAddr
from juneau.packetplane import Nic, PlaneError
from juneau.packetplane.bpf import abi
from tests.stand_ins import plane_objects as objects
from tests.stand_ins.plane_features import Features

POD_MAC, VIP_MAC = (Mac(bytes([2, 0, 0, 0, 0, n])) for n in (2, 3))
ONE, OTHER = TenantId(7, 1), TenantId(8, 0x10001)
GATEWAY = IPv4Address("10.80.0.1")


def nic(tenant: TenantId, ip: str = "10.80.0.10", ifindex: int = 5, mac: Mac = POD_MAC) -> Nic:
    return Nic(ifindex, f"veth{ifindex}", tenant, IPv4Address(ip), mac)


def contents(
    tenants: Sequence[TenantId], nics: Sequence[Nic], bound: Bound
) -> dict[abi.MapSpec, dict[bytes, bytes]]:
    view = ClusterView()
    for tenant in tenants:
        for item in (
            objects.vpc(tenant),
            objects.route_table(tenant),
            objects.subnet(tenant, f"{GATEWAY}/24"),
        ):
            view.put(item)
    with fake_kernel() as maps:
        plane = new_plane(maps)
        features = Features(plane, view, lambda: bound)
        features.sync(nics)
        features.sync(nics)  # the first has bound the gateways after it compared the maps
    return {each.spec: each.held for each in maps.values() if each.spec != abi.CONFIG_MAP}


def test_tenants_with_the_same_addresses_share_no_keys() -> None:
    vips = tuple(Vip(tenant, IPv4Address("10.80.0.2"), VIP_MAC) for tenant in (ONE, OTHER))
    made = contents((ONE, OTHER), (nic(ONE), nic(OTHER, ifindex=6)), Bound(vips))
    counts = {spec.name: len(held) for spec, held in made.items() if held}
    assert counts == {
        "subnet_map": 2,
        "route_map": 2,
        "nic_map": 2,
        "fdb_map": 2,
        "arp_table": 6,
        "virtual_service_map": 4,  # with the gateways
    }


def test_a_vip_may_take_the_gateways_address_but_not_a_pods() -> None:
    vips = tuple(Vip(ONE, ip, VIP_MAC) for ip in (GATEWAY, nic(ONE).ip))
    arp = contents([ONE], [nic(ONE)], Bound(vips))[abi.ARP_TABLE]
    assert arp[abi.ArpKey(1, bytes([10, 80, 0, 1])).pack()] == abi.ArpValue(0, VIP_MAC).pack()
    assert arp[abi.ArpKey(1, bytes([10, 80, 0, 10])).pack()] == abi.ArpValue(5, POD_MAC).pack()


def test_a_service_and_its_vip_have_separate_entries() -> None:
    spec = ServiceSpec(1001, ONE, VirtualAddr(IPv4Address("10.80.0.3"), 8080, Protocol.TCP), VIP_MAC)
    made = contents([ONE], [], Bound((Vip(ONE, spec.addr.ip, VIP_MAC),), (spec,)))
    assert made[abi.VIRTUAL_SERVICE_MAP] == {
        abi.VirtualServiceKey(1, ip.packed, port, proto).pack(): abi.VirtualServiceValue(*value).pack()
        for ip, port, proto, value in (
            (spec.addr.ip, 8080, 6, (1001, VIP_MAC)),
            (spec.addr.ip, 0, 0, (0, VIP_MAC)),
            (GATEWAY, 0, 0, (0, objects.GATEWAY_MAC)),
        )
    }


@pytest.mark.parametrize(
    ("second", "message"),
    [
        (nic(ONE, "10.80.0.11", mac=VIP_MAC), "ifindex 5"),
        (nic(ONE, ifindex=6, mac=VIP_MAC), "pod address"),
        (nic(ONE, "10.80.0.11", ifindex=6), "pod mac"),
    ],
)
def test_conflicting_interfaces_are_refused(second: Nic, message: str) -> None:
    with pytest.raises(PlaneError, match=message):
        contents([ONE], [nic(ONE), second], Bound())
