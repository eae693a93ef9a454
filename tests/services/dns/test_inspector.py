"""What `juneau dns` asks the resolver."""

from __future__ import annotations

from dataclasses import replace
from ipaddress import IPv4Address
from typing import Any

import pytest

from juneau.model.cluster import DnsZone, VpcEndpoint
from juneau.services.built_in.dns.diagnostic_requests import Inspector
from juneau.services.framework import QuestionError
from tests.services.dns.dns_cluster import SUFFIX, VIEW, DnsCluster, changed
from tests.services.dns.upstream import reply_to, upstream

ZONE = DnsZone("corp", "alpha", "corp.internal")
ENDPOINT = VpcEndpoint(
    "web", "alpha", IPv4Address("10.80.255.2"), ("default", "web"), True, ("pay.corp.internal",)
)


def inspected(world: DnsCluster) -> Inspector:
    return Inspector(world.resolver, lambda: world.view, clock=lambda: world.now)


def configured(settings: dict[str, Any], **more: Any) -> DnsCluster:
    return DnsCluster(
        changed(VIEW, replace(VIEW.vpcs["alpha"], settings={"dns": settings}), ZONE, ENDPOINT), **more
    )


async def source(world: DnsCluster, name: str, qtype: int = 1, subnet: str = "alpha-net") -> str:
    found = await inspected(world).query(name, str(qtype), subnet=subnet)
    return f"{found['rcode']} {found['source']}"


@pytest.mark.parametrize(
    ("name", "expected"),
    [
        ("pay.corp.internal", "NOERROR VpcEndpoint web"),
        ("none.corp.internal", "NXDOMAIN DNSZone corp"),
        (f"web.default.{SUFFIX}", "NOERROR the cluster's Services and Pods"),
        ("9.0.80.10.in-addr.arpa", "NXDOMAIN private reverse zone"),
        ("www.example", "REFUSED refused: virtualServices.dns has no upstream servers"),
        ("www.closed", "REFUSED refused: forward rule for closed. has no upstream servers"),
        (
            f"outside.default.{SUFFIX}",
            "SERVFAIL the cluster's Services and Pods; for www.example.com.: refused: virtualServices.dns"
            " has no upstream servers",
        ),
    ],
)
async def test_the_source_of_local_and_refused_answers(name: str, expected: str):
    world = configured({"upstreams": [], "forward": [{"domain": "closed", "upstreams": []}]})
    assert await source(world, name) == expected
    assert await source(world, name) == expected


async def test_the_source_of_forwarded_answers_and_the_cache():
    def answer(query: Any, tcp: bool) -> Any:
        name = query.question[0].name
        return None if str(name) == "dead.example." else reply_to(query, f"{name} 60 A 192.0.2.1")

    async with upstream(answer) as server:
        rule = {"domain": "corp.example", "upstreams": [server.address]}
        timing = {"server_timeout_s": 0.05, "budget_s": 0.3, "probe_s": 3600}
        world = configured({"forward": [rule]}, upstreams=[server.address], **timing)
        by = f"upstream server {server.address}"
        assert await source(world, "www.example") == f"NOERROR {by}"
        assert await source(world, "www.example") == f"NOERROR cache: reply of {by}"
        assert await source(world, "a.corp.example") == f"NOERROR {by} (forward rule for corp.example.)"
        assert await source(world, "dead.example") == f"SERVFAIL none: no usable reply of {by}"
        assert (await source(world, "dead.example")).endswith("this failure is cached")
        assert await source(world, "www.example", subnet="beta-net") == f"NOERROR {by}"

        asked = inspected(world)
        assert await asked.failing() == [server.address]
        world.now += 10
        first, second = await asked.cache("alpha")
        assert first == {
            "vpc": "alpha", "name": "www.example.", "type": "A", "rcode": "NOERROR", "ttl": 50,
            "stale": False, "server": server.address,
        }  # fmt: skip
        assert second["name"] == "a.corp.example."
        world.now += 60
        assert [(row["ttl"], row["stale"]) for row in await asked.cache()] == [(0, True)] * 3
        assert await asked.flush("alpha") == 2
        assert [row["vpc"] for row in await asked.cache()] == ["beta"]
        assert await source(world, "www.example") == f"NOERROR {by}"
        world.resolver.close()


async def test_the_log():
    with pytest.raises(
        QuestionError, match=r"no Vpc has a query log \(set spec.virtualServices.dns.queryLog"
    ):
        await inspected(DnsCluster()).log()
    world = configured({"queryLog": True})
    asked = inspected(world)
    assert await asked.log() == []
    await source(world, f"web.default.{SUFFIX}")
    (row,) = await asked.log("alpha")
    assert row["name"] == f"web.default.{SUFFIX}"
    assert await asked.log(after=str(row["number"])) == []
    with pytest.raises(QuestionError, match="Vpc beta has no query log"):
        await asked.log("beta")


@pytest.mark.parametrize(
    ("arguments", "problem"),
    [
        ({}, "either a Pod or a Subnet"),
        ({"pod": "default/none"}, "no Pod default/none"),
        ({"subnet": "none"}, "no Subnet none"),
        ({"subnet": "alpha-net", "qtype": "x"}, "type x: allowed"),
        ({"subnet": "alpha-net", "qtype": "70000"}, "type 70000"),
        ({"subnet": "alpha-net", "qname": "é.example"}, "xn--"),
        ({"subnet": "alpha-net", "qname": "a..b"}, "label of 0"),
    ],
)
async def test_wrong_questions(arguments: dict[str, str], problem: str):
    with pytest.raises(QuestionError, match=problem):
        await inspected(DnsCluster()).query(**({"qname": "www.example"} | arguments))
