"""dig in a Pod asks a running node: all names of `test_zone`, and the wire rules that dig can try."""

from __future__ import annotations

import asyncio
import re

import pytest

from juneau.services.built_in.dns.service import DnsService
from tests.node.served_node import ServedNode
from tests.packetplane.plane_harness import Pod, world
from tests.services.dns.dns_cluster import ALPHA, SUFFIX, VIEW, changed
from tests.services.dns.zone_table import NODATA, TABLE

pytestmark = pytest.mark.root

WEB, BIG = f"web.default.{SUFFIX}", f"big.many.{SUFFIX}"
WIRE_RULES = {
    f"{WEB} +noedns": "ANSWER: 1, AUTHORITY: 0, ADDITIONAL: 0",
    f"{WEB} +ednsopt=65001:ab": "flags:; udp: 1232\n;; QUESTION",
    f"{WEB} +edns=1 +noednsnegotiation": "status: BADVERS",
    f"{WEB} +opcode=status": "status: NOTIMP",
    f"{WEB} +header-only": "status: FORMERR",
    f"{WEB} CH TXT": "status: REFUSED",
    f"{WEB} +cdflag +norecurse": "flags: qr aa ra cd;",
    WEB.title(): f"ANSWER SECTION:\n{WEB.title()}",
    f"{BIG} +noedns +ignore": "flags: qr aa tc rd ra;",
    f"{BIG} +noedns": "ANSWER: 40,",
}


async def dig(pod: Pod, arguments: str) -> list[str]:
    """Return what dig prints for each query."""
    done = await asyncio.to_thread(pod.exec, "dig", "@10.80.0.2", "+time=20", *arguments.split(), timeout=120)
    return done.stdout.split("->>HEADER<<-")[1:]


def outcome(printed: str) -> str | list[str]:
    (status,) = re.findall(r"status: (\w+)", printed)
    lines = printed.partition("ANSWER SECTION:\n")[2].partition("\n\n")[0].splitlines()
    records = sorted(" ".join([owner, *rest]) for owner, _ttl, _class, *rest in map(str.split, lines))
    return (records or NODATA) if status == "NOERROR" else status


async def test_dig_gets_the_answers_of_the_specification():
    queries = " ".join(f"{name} {rtype}" for name, rtype, _ in TABLE)
    expected = [sorted(each) if isinstance(each, list) else each for *_, each in TABLE]
    with world() as made:
        pod = made.pod(made.subnet(ALPHA, "10.80.0.1/24"), "10.80.0.10")
        node = ServedNode(made.plane, [DnsService(upstreams=())])
        try:
            await node.sync(changed(VIEW), [pod.nic])
            for transport in ("+notcp", "+tcp"):
                assert list(map(outcome, await dig(pod, f"{transport} {queries}"))) == expected
            for rule, printed in zip(WIRE_RULES.values(), await dig(pod, " ".join(WIRE_RULES)), strict=True):
                assert rule in printed
        finally:
            await node.close()
            made.plane.close = lambda: None  # the node has done it
