"""What the commands and the metrics show of a VpcEndpoint's traffic."""

from __future__ import annotations

import re
from collections.abc import Iterator

import pytest

from tests.lab.endpoint_lab import Connection, EndpointLab, endpoint, pod, service
from tests.manifests.manifest_text import subnet, vpc
from tests.node.observe.scraped_metrics import scrape
from tests.timing.waiting import wait_until

pytestmark = pytest.mark.root


@pytest.fixture(scope="module")
def lab(tmp_path_factory: pytest.TempPathFactory) -> Iterator[EndpointLab]:
    red = vpc("red", "{endpointPool: {cidrs: [10.80.255.0/28]}}"), subnet("red", "red"), pod("red", "red")
    web = (service("web"), pod("web", app="web"), endpoint("web", "red"))
    idle = (vpc("alone"), subnet("alone", "alone"), service("idle", "alone"), endpoint("idle", "red"))
    with EndpointLab(tmp_path_factory.mktemp("lab"), *red, *web, *idle).running() as lab:
        yield lab


@pytest.fixture(scope="module")
def flow(lab: EndpointLab) -> Iterator[Connection]:
    """A connection over which both sides have sent a byte."""
    with lab.listen("web") as web, lab.connection("red", lab.address("web"), web) as flow:
        assert lab.carries(flow) == "both ways"
        yield flow


def test_flows_show_the_pods_on_both_sides(lab: EndpointLab, flow: Connection):
    client, backend = (":".join(map(str, side.getsockname())) for side in (flow.client, flow.server))
    header, row = lab.cli.ok("flows", "--endpoint", "web").splitlines()
    shown = dict(zip(header.split(), row.split(), strict=True))
    assert (shown["CLIENT"], shown["POD"]) == (client, "default/red")
    assert (shown["BACKEND"], shown["BACKEND-POD"]) == (backend, "default/web")
    assert shown["STATE"] == "open"
    [found] = lab.cli.json("flows", "--endpoint", "web")
    assert (found["service"], found["backend_vpc"]) == ("default/web", "default")
    assert lab.cli.json("flows", "--endpoint", "idle") == []


def test_an_unknown_endpoint_is_an_error_with_the_known_ones(lab: EndpointLab):
    done = lab.cli.run("flows", "--endpoint", "other")
    assert done.returncode == 1
    assert done.stderr == "error: request flows: VpcEndpoint other not found (known: idle, web)\n"


@pytest.mark.usefixtures("flow")
def test_describe_shows_the_traffic(lab: EndpointLab):
    assert lab.ask("red", lab.address("web"), 81) == "refused"
    syns = 1 + lab.repeated_syns("red")
    describe = ("describe", "vpcendpoint", "web")
    wait_until(lambda: "Source ports in use: 1" in lab.cli.ok(*describe))
    _, shown = lab.cli.ok(*describe).split("\nTraffic:\n")
    assert "  Connections: 1\n" in shown
    assert re.search(r"  Sent: \d+ packets, \d\d+ bytes\n  Received: \d+ packets, \d\d+ bytes\n", shown)
    assert f"    Refused (no ready backend, no such port, or no connection): {syns}\n" in shown
    assert re.search(r"  Ready backends: 10\.244\.0\.\d+:8080 default/web\n", shown)
    assert lab.cli.ok("describe", "vpcendpoint", "idle").endswith(
        "\nTraffic: none passes, because the endpoint is not accepted or has no address\n"
    )


@pytest.mark.usefixtures("flow")
def test_metrics(lab: EndpointLab):
    text = scrape(lab.lab)
    found = dict(
        re.findall(r'^juneau_endpoint_(\w+){vpc="red",endpoint="web"(?:,\w+="\w+")?} (\d+)$', text, re.M)
    )
    assert found.keys() == {
        "connections_total", "packets_total", "bytes_total", "drops_total", "backends_ready",
        "source_ports_in_use",
    }  # fmt: skip
    assert (found["connections_total"], found["backends_ready"]) == ("1", "1")
