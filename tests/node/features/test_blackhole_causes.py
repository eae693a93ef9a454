"""`juneau trace` classifies a blackhole route by its type, whatever the message in its status says.

The statuses are those of release 129327f, which have no `reason`.
"""

from ipaddress import IPv4Address
from types import SimpleNamespace

import pytest

from juneau.control.api import resources as res
from juneau.control.api.graph.object_index import Objects
from juneau.model.cluster import Attachment
from juneau.node.features import nat_gateway_allowlists, routes, transit
from juneau.node.features.causes import Cause, Reason
from juneau.node.features.causes.explain_route_lookup import obstacle
from juneau.node.features.causes.traced_packet import TracedPacket
from tests.node.endpoint_objects import GUEST, TABLES, pod, view_of

CLIENT = pod("client", GUEST, str(GUEST.cidr[10]))
SERVER, CIDR = IPv4Address("44.1.0.1"), "44.1.0.0/16"
TABLE = res.Key("RouteTable", "guest")
DROPS = f"RouteTable guest drops packets to {CIDR}"
DECLARED = "as its route of type blackhole says"


def view_with(via, state, message="", *items):
    route = {"dst": CIDR, "via": via, "state": state, "message": message}
    stored = {"metadata": {"name": "guest"}, "spec": {"vpc": "guest"}}
    stored["status"] = {"tableID": TABLES[2].table_id, "routes": [route]}
    table = routes._route_table(res.RouteTable.model_validate(stored), Objects(), view_of())
    return view_of(CLIENT, table, *items)


def cause_of_gateway(view):
    packet = TracedPacket(view, CLIENT, SimpleNamespace(dst=SERVER), SimpleNamespace(cluster_ip=None), "")
    return nat_gateway_allowlists._not_routed(packet)


@pytest.mark.parametrize("cause", ["NATGateway out does not exist", "there is no gateway out"])
def test_a_route_to_a_missing_nat_gateway(cause):
    view = view_with({"type": "natGateway", "natGateway": "out"}, "Blackhole", f"{cause}: create it")
    assert cause_of_gateway(view) == Cause(f"{DROPS}: {cause}", "create it", Reason.BLACKHOLE, TABLE)


def test_a_route_of_another_type_is_not_attributed_to_a_nat_gateway():
    view = view_with({"type": "vpcPeering", "vpcPeering": "pair"}, "Blackhole", "NATGateway out: x")
    assert cause_of_gateway(view) is None


@pytest.mark.parametrize("message", ["with: a colon", "without one"])
@pytest.mark.parametrize("via", [{"type": "blackhole"}, {"type": "vpcPeering", "vpcPeering": "pair"}])
def test_only_a_route_of_type_blackhole_is_called_one(via, message):
    found = obstacle(view_with(via, "Blackhole", message), GUEST, CLIENT.ip, SERVER)
    assert found.text.startswith(DROPS)
    assert (DECLARED in found.text) == (via["type"] == "blackhole")


@pytest.mark.parametrize("message", ["with: a colon", "without one"])
@pytest.mark.parametrize("target", [{}, {"attachment": "gone"}])
def test_the_same_in_a_transit_gateway_route_table(target, message):
    route = {"dst": CIDR, "origin": "static", "state": "Blackhole", "message": message}
    stored = {
        "metadata": {"name": "spokes"},
        "spec": {"transitGateway": "hub", "routes": [{"dst": CIDR} | target]},
        "status": {"tableID": 900, "routes": [route]},
    }
    table = transit._transit_table(res.TransitGatewayRouteTable.model_validate(stored))
    via = {"type": "transitGateway", "transitGateway": "hub"}
    view = view_with(via, "Active", "", table, Attachment("guest", "guest", "hub", "spokes"))
    found = obstacle(view, GUEST, CLIENT.ip, SERVER)
    assert found.text.startswith(f"TransitGatewayRouteTable spokes drops packets to {CIDR}")
    assert (DECLARED in found.text) == (not target)
