"""Every counter has a line of help, and every line of help has a counter."""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from juneau.node.networking import egress_address_rules, nat_gateway_rules, probe_routes, underlay_firewall
from juneau.node.observe.counter_help import PLANE, SERVICE, STACK, explain, meaning
from juneau.node.sync import ingress_guard
from juneau.packetplane.bpf.abi import PlaneCounter
from juneau.worker.load import own_services

ROOT = Path(__file__).parents[3] / "juneau"
STACK_USE = re.compile(r'(?:drop|add|values|reason =|return)[\[(]?\s*f?"((?:ip|icmp|udp|tcp)\.[\w.]+)')
STACK_CHOICE = re.compile(r'"(tcp\.drop\.\w+)"')
PLANE_NAME = re.compile(r'"((?:rx|tx|tap|flows|maps)\.\w+)"')
OTHER_SERVICES = "|".join(service.name for service in own_services() if service.name not in ("dns", "proxy"))
SERVICE_NAME = re.compile(
    rf'"((?:tcp|udp|drain|http\.server|{OTHER_SERVICES})\.\w+|dns(?:\.\w+)*\.[a-z_]+)"'
    r'|events(?:_of)?\(.*\)\["(\w+)"\]'
)
PROXY_NAME = re.compile(r'"(proxy\.[\w.]+)')
LOOKUP_EVENT = re.compile(r'(?:HTTPStatus\.\w+|refusal\(status),\s+"([a-z_]+)",')
NO_COUNTERS = re.compile(r"dns\.(label|name|opt|option|pointers?|question|rdata|rr|soa|trailer)$")
"""Fields of Malformed errors, which look like counters."""
BY_NUMBER = re.compile(r"dns\.[A-Z]+|proxy\.status\.\dxx")
"""Their names are made from a response code."""


def names(directory: str, *patterns: re.Pattern[str]) -> Iterator[str]:
    for file in (ROOT / directory).rglob("*.py"):
        for pattern in patterns:
            for match in pattern.finditer(file.read_text()):
                yield next(filter(None, match.groups()))


USED = {
    "stack": {*names("netstack", STACK_USE, STACK_CHOICE)},
    "plane": {*names("packetplane", PLANE_NAME)}
    | {f"bpf.{which.label}" for which in PlaneCounter}
    | {
        f"nft.{name}"
        for name in (
            *nat_gateway_rules.COUNTERS,
            *egress_address_rules.COUNTERS,
            *probe_routes.RULES.counters,
            ingress_guard.COUNTER,
            underlay_firewall.WRONG_INTERFACE,
        )
    },
    "service": {
        name
        for directory in ("services", "worker")
        for name in names(directory, SERVICE_NAME, PROXY_NAME)
        if not NO_COUNTERS.match(name)
    }
    | {f"caller-lookup.{name}" for name in names("services/built_in/caller_lookup", LOOKUP_EVENT)},
}
LINES = {"stack": STACK, "plane": PLANE, "service": SERVICE}


@pytest.mark.parametrize("where", USED)
def test_every_counter_has_a_line(where: str):
    assert len(USED[where]) > 20
    assert [name for name in sorted(USED[where]) if not explain(name, LINES[where])] == []


@pytest.mark.parametrize("where", USED)
def test_every_line_has_a_counter(where: str):
    explained = {key for key in LINES[where] if not key.endswith("*")}
    assert sorted(name for name in explained - USED[where] if not BY_NUMBER.fullmatch(name)) == []


def test_only_response_codes_get_the_line_of_dns():
    assert [name for name in sorted(USED["service"]) if name.startswith("dns.") and name not in SERVICE] == []


def test_a_counter_without_a_line_gets_that_of_its_family():
    assert explain("ip.bad_checksum", STACK) == STACK["ip.bad_*"].text
    assert explain("udp.icmp_error_unknown", STACK) == STACK["udp.icmp_error_unknown"].text
    assert explain("dns.NXDOMAIN", SERVICE) == SERVICE["dns.*"].text
    assert explain("gone.with_the_wind", STACK) == ""


@pytest.mark.parametrize(
    ("name", "is_failure", "is_traffic"),
    [
        ("dns.SERVFAIL", True, False),
        ("dns.NXDOMAIN", False, False),
        ("dns.NOERROR", False, True),
        ("tcp.handler_errors", True, False),
        ("event.of_another_service", False, False),
    ],
)
def test_a_counter_says_what_it_counts(name: str, is_failure: bool, is_traffic: bool):
    assert meaning(name, SERVICE)[1:] == (is_failure, is_traffic)


def test_a_counter_of_bpf_is_a_failure_if_it_drops():
    assert [each for each in PlaneCounter if PLANE[f"bpf.{each.label}"].is_failure != each.is_drop] == []


def test_lines_are_short():
    assert [line for lines in LINES.values() for line in lines.values() if len(line.text) > 90] == []
