"""Programs that drive the packet plane as earlier releases offered it."""

from ipaddress import IPv4Address, IPv4Network

import pytest

import juneau.packetplane as old
from bench.scale.fake_kernel import fake_kernel, new_plane
from juneau.model.cluster import ClusterView, Machine, Pod
from juneau.model.ids import Mac, Protocol, TenantId
from tests.packetplane.plane_harness import GATEWAY_MAC, VIP_MAC, world
from tests.stand_ins import plane_objects as objects
from tests.stand_ins.plane_features import Features

pytestmark = pytest.mark.filterwarnings("ignore:.* is deprecated:DeprecationWarning")


def subnet(vpc_id, number):
    cidr = IPv4Network(f"10.80.{number}.0/24")
    with pytest.warns(DeprecationWarning, match="SubnetEntry without table_id"):
        return old.SubnetEntry(TenantId(vpc_id, 100 + number), cidr, cidr[1], GATEWAY_MAC)


def is_answered(pod, ip):
    """Return whether ARP finds a virtual address."""
    pod.exec("ip", "neigh", "flush", "all")
    pod.python(f"import socket; socket.socket(type=socket.SOCK_DGRAM).sendto(b'', ('{ip}', 9))")
    return str(VIP_MAC) in pod.exec("ip", "neigh", "show", ip).stdout


@pytest.mark.root
def test_subnets_of_a_vpc_are_routed_and_virtual_addresses_stay():
    """As in release 1d0129f, with real Pods."""
    subnets = (subnet(2, 0), subnet(2, 1), subnet(3, 2))
    desired, added = (old.Vip(subnets[0].tenant, IPv4Address(f"10.80.0.{n}"), VIP_MAC) for n in (2, 3))
    with world() as made:
        assert type(made.plane) is old.PacketPlane
        places = [made.subnet(each.tenant, f"{each.gateway}/24") for each in subnets]
        here, there, foreign = (made.pod(each, str(each.cidr[10])) for each in places)
        nics = (here.nic, there.nic, foreign.nic)
        with pytest.warns(DeprecationWarning, match=r"DesiredState is deprecated \(use Node.sync"):
            states = (
                old.DesiredState(subnets, nics, (desired,)),
                old.DesiredState(subnets, nics, vips=[desired]),
            )
        assert states[0].vips == states[1].vips == (desired,)
        made.plane.apply(states[0])
        assert here.pings(there.ip)
        assert not here.pings(foreign.ip, "-W1")
        assert made.plane.path_to(tenant_vpc=2, ip=there.nic.ip).nic == there.nic

        made.plane.add_vip(added)
        made.plane.apply(states[1])
        assert (is_answered(here, "10.80.0.2"), is_answered(here, "10.80.0.3")) == (True, True)
        made.plane.remove_vip(added)
        made.plane.apply(old.DesiredState(subnets, nics))
        assert (is_answered(here, "10.80.0.2"), is_answered(here, "10.80.0.3")) == (False, False)

        made.plane.drop_tap = print
        assert made.plane.drop_observer is print


ONE, TWO = TenantId(7, 70), TenantId(8, 80)
CIDR, OTHER_CIDR, POOL, ALL = map(IPv4Network, ("10.80.0.0/24", "10.81.0.0/24", "10.9.0.0/28", "10.0.0.0/8"))
CLUSTER_IP, FAR_NODE = IPv4Address("10.96.0.1"), IPv4Address("192.0.2.2")
NIC = old.Nic(5, "veth5", ONE, CIDR[10], Mac("02:00:00:00:00:10"))
FAR = old.Neighbour(TWO, OTHER_CIDR[11], Mac("02:00:00:00:00:11"), FAR_NODE)


def contents(maps):
    """A DesiredState has no field for NATGateways."""
    others = "plane_config_map", "gateway_map"
    return {name: each.held for name, each in maps.items() if each.held and name not in others}


def test_each_field_of_a_desired_state_gives_the_entries_that_a_node_writes():
    """As in releases 3e94a7b and 129327f."""
    view = ClusterView(node=objects.NODE)
    for item in (
        objects.vpc(ONE),
        objects.vpc(TWO, is_provider=True),
        objects.subnet(ONE, "10.80.0.1/24"),
        objects.subnet(TWO, "10.81.0.1/24"),
        objects.nat_source(TWO, OTHER_CIDR[200]),
        objects.route_table(ONE, objects.route(POOL, "vpcEndpoint"), objects.transit(ALL)),
        objects.route_table(TWO),
        objects.attachment(ONE, 1),
        objects.transit_table(1, (OTHER_CIDR, TWO)),
        *objects.service(TWO, CLUSTER_IP, (80, 8080), [FAR.ip], protocols=(Protocol.TCP,)),
        objects.endpoint(ONE, POOL[2], CLUSTER_IP),
        Machine("far", FAR_NODE),
        Pod("shop", "far", objects.vpc_name(TWO), objects.subnet_name(TWO), FAR.ip, FAR.mac, node="far"),
    ):
        view.put(item)
    routes = old.RouteEntry(POOL, old.RouteType.ENDPOINT), old.RouteEntry(ALL, old.RouteType.TRANSIT, 1)
    port = old.ServicePortEntry(80, Protocol.TCP, (old.Backend(TWO, FAR.ip, 8080),))
    state = old.DesiredState(
        (
            old.SubnetEntry(ONE, CIDR, CIDR[1], GATEWAY_MAC, 7),
            old.SubnetEntry(TWO, OTHER_CIDR, OTHER_CIDR[1], GATEWAY_MAC, 8, OTHER_CIDR[200]),
        ),
        (NIC,),
        (old.RouteTableEntry(7, 7, routes), old.RouteTableEntry(8, 8)),
        (old.TransitTableEntry(1, (old.RouteEntry(OTHER_CIDR, old.RouteType.VPC, 8),)),),
        (old.ServiceEntry(CLUSTER_IP, (port,), callers=(8,)),),
        (old.EndpointEntry(7, POOL[2], CLUSTER_IP),),
        (FAR,),
        (FAR_NODE,),
    )
    with fake_kernel() as maps:
        features = Features(new_plane(maps), view)
        features.sync([NIC])
        of_node = contents(maps)
        with pytest.warns(DeprecationWarning, match=r"PacketPlane.apply is deprecated \(use Node.sync"):
            new_plane(maps).apply(state, features.registry.bound)
    assert contents(maps) == of_node
    assert {"transit_map", "backend_map", "endpoint_stats_map", "node_map"} < of_node.keys()


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        (
            {"subnets": (old.SubnetEntry(ONE, CIDR, CIDR[1], GATEWAY_MAC, 7),) * 2},
            "subnet_id 70: given twice",
        ),
        ({"neighbours": (FAR, FAR)}, "address on another node"),
    ],
)
def test_duplicates_are_refused(fields, message):
    with fake_kernel() as maps, pytest.raises(old.PlaneError, match=message):
        new_plane(maps).apply(old.DesiredState(**fields))
