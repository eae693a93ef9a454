"""`kubectl juneau` decides by reason codes, and still understands releases that wrote only messages."""

from __future__ import annotations

import pytest

from juneau.cli.kubectl import legacy_reason_codes
from juneau.control.api import resources as res
from juneau.control.api.resources import unknown_values
from juneau.model.dns_answer_source import OriginKind
from tests.cli.simulated_cluster import core, network, ours, pod, world

ROUTES = [
    {"dst": "10.7.0.0/16", "via": {"type": "blackhole"}},
    {"dst": "10.8.0.0/16", "via": {"type": "transitGateway", "transitGateway": "hub"}},
]
TRANSIT_ROUTES = [{"dst": "10.7.0.0/16"}, {"dst": "10.8.0.0/16", "attachment": "blue"}]
ITEMS = [
    *network("blue", "10.80.0.0/24"),
    pod("client", "blue"),
    *network("red", "10.8.0.0/24"),
    pod("server", "red", "10.8.0.10"),
    ours("TransitGateway", "hub"),
    ours("TransitGatewayAttachment", "blue", transitGateway="hub", vpc="blue", propagations=["late"]),
    ours("RouteTable", "blue", vpc="blue", routes=ROUTES),
    ours("TransitGatewayRouteTable", "hub", transitGateway="hub", routes=TRANSIT_ROUTES),
]
ROOT_CAUSE = "TransitGatewayRouteTable late does not exist"
STORED = {
    "today": {},
    "reworded": {"message": "another text: with a colon"},
    "reworded without advice": {"message": "another text"},
    "by 129327f": {"reason": ""},
}


def rewrite_routes(cluster, table, fields):
    routes = tuple(r if r.state == "Active" else r.model_copy(update=fields) for r in table.status.routes)
    cluster.store.objects.put(
        table.model_copy(update={"status": table.status.model_copy(update={"routes": routes})})
    )


@pytest.mark.parametrize("fields", STORED.values(), ids=STORED)
@pytest.mark.parametrize(("kind", "name"), [(res.RouteTable, "blue"), (res.TransitGatewayRouteTable, "hub")])
def test_only_an_unrequested_blackhole_is_a_problem_and_has_its_root_cause(kind, name, fields):
    with world(*ITEMS) as cluster:
        rewrite_routes(cluster, cluster.store.objects.get(kind, name), fields)
        [problem] = cluster.run(f"describe {kind.plural} {name}").problems
        assert "drops packets to 10.8.0.0/16" in problem["cause"]
        assert problem["cause"].endswith(ROOT_CAUSE)
        assert problem["advice"] == "create it"


@pytest.mark.root
@pytest.mark.slow
@pytest.mark.parametrize("controller", ["later", "same"])
def test_a_route_of_a_later_release_needs_an_upgrade(controller):
    table = ours("RouteTable", "blue", vpc="blue", routes=ROUTES[:1])
    with world(*network("blue", "10.80.0.0/24"), pod("client", "blue"), table) as cluster:
        if controller == "later":
            fields = {"via": res.Via.model_construct(type="vpn"), "state": "Active"}
        else:
            fields = {"reason": "UnknownType", "message": unknown_values.unknown_value_message("type", "vpn")}
        rewrite_routes(cluster, cluster.store.objects.get(res.RouteTable, "blue"), fields)

        assert cluster.trace("client", "10.7.0.1:80")["advice"] == "upgrade juneau"
        if controller == "same":
            assert [each["advice"] for each in cluster.run("audit").problems] == ["upgrade juneau"]


def test_a_condition_is_followed_by_its_reason():
    with world(ours("DNSZone", "z", vpc="late", domain="corp.example")) as cluster:
        cluster.apply(ours("DNSRecord", "r", zone="z", name="db", sources=[{"ip": "10.0.0.1"}]))
        record = cluster.store.objects.get(res.DNSRecord, "r")
        reworded = tuple(each.model_copy(update={"message": "text"}) for each in record.status.conditions)
        status = record.status.model_copy(update={"conditions": reworded})
        cluster.store.objects.put(record.model_copy(update={"status": status}))
        [problem] = cluster.run("describe dnsrecord r").problems
        assert problem["cause"] == "DNSRecord r is not ready: text: Vpc late does not exist"


@pytest.mark.parametrize("cause", ["has no number yet", "is not ready (it has no VNI yet)"])
def test_a_route_without_a_reason_names_its_subnet_in_either_wording(cause):
    assert legacy_reason_codes.parse_awaited_key(f"Subnet a {cause}: see its conditions") == res.Key(
        "Subnet", "a"
    )


def without_codes(cluster):
    """Make the nodes reply as those of 129327f do."""
    ask_many = cluster.ask_many

    def older(reply):
        reply.pop("origins", None)
        return reply | {"reason": "", "about": None} if reply.get("reason") == "blackhole" else reply

    cluster.ask_many = lambda *request: list(map(older, ask_many(*request)))


@pytest.mark.parametrize(
    ("command", "cause"),
    [
        ("trace --from client --to default/server:80", ROOT_CAUSE),
        ("dns query db --pod client", "is an alias of db.example.com."),
        ("dns query web --pod client", "there is no Service default/web"),
    ],
)
def test_an_older_node_gives_the_same_report(command, cause):
    alias = core(
        "Service", "db", {"vpc": "blue"}, spec={"type": "ExternalName", "externalName": "db.example.com"}
    )
    with world(*ITEMS, ours("Vpc", "blue", service={"consume": True}), alias) as cluster:
        [problem] = cluster.run(command).problems
        assert cause in problem["cause"]
        without_codes(cluster)
        assert cluster.run(command).problems == [problem]


@pytest.mark.parametrize(
    ("source", "origins"),
    [
        ("none: this node has not read all objects yet", [(OriginKind.NOT_SYNCED, "")]),
        ("DNSZone corp, which is not ready", [(OriginKind.PRIVATE_ZONE, "corp")]),
        ("refused: too many queries wait for upstream servers", [(OriginKind.TOO_MANY_QUERIES, "")]),
        ("refused: virtualServices.dns has no upstream servers", [(OriginKind.NO_UPSTREAM, "")]),
        (
            "the cluster's Services and Pods; for a.example.: none: no usable reply of upstream server ::1",
            [(OriginKind.CLUSTER_ZONE, ""), (OriginKind.UPSTREAM, "")],
        ),
    ],
)
def test_the_dns_sources_of_129327f(source, origins):
    assert [(each.kind, each.zone) for each in legacy_reason_codes.parse_dns_origins(source)] == origins
