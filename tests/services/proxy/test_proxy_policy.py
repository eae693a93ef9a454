"""Where the proxy connects to, and where it does not."""

from __future__ import annotations

import cProfile
import logging
import subprocess
import sys
from ipaddress import IPv4Address, IPv4Network

import pytest

from juneau.model.cluster import (
    EndpointSlice,
    Machine,
    ReservedNames,
    Route,
    RouteTable,
    Service,
    SliceAddress,
)
from juneau.model.virtual_service_settings import InvalidSettings, read
from juneau.services.built_in.proxy import quotas
from juneau.services.built_in.proxy.service import ProxyService
from juneau.services.built_in.proxy.settings import ProxySettings
from juneau.testing.services import ServiceNetwork
from tests.services.proxy.proxy_network import WEB, ProxyNetwork, connect, get, opened, talk

NEVER = {
    "special": "0.0.0.0 127.0.0.1 127.9.9.9 169.254.169.254 100.100.100.200 168.63.129.16 192.0.0.192"
    " 224.0.0.1 255.255.255.255",
    "api": "10.96.0.1 11.0.0.1",
    "node": "11.0.1.1 11.0.1.2",
    "tenant": "10.80.0.10 10.80.0.3 10.244.7.7 11.0.2.200 11.0.3.1 11.0.4.1 11.0.5.1",
}


def test_it_is_off_until_a_vpc_enables_it_and_then_allows_nothing():
    with ServiceNetwork(ProxyService()) as net:
        pod = net.pod("blue")
        with pytest.raises(OSError):
            net.run(talk(get()), on=pod)
    assert ProxySettings(enabled=True).allow == ()


@pytest.mark.parametrize("reason", NEVER)
def test_no_setting_allows_addresses_of_the_cluster(reason: str):
    with ProxyNetwork(allow=["*", "0.0.0.0/0"]) as net:
        net.vpc("far", "11.0.2.0/24", endpoint_pool=(IPv4Network("11.0.3.0/28"),))
        net.put(
            EndpointSlice("default", "api", "kubernetes", addresses=(SliceAddress(IPv4Address("11.0.0.1")),)),
            Machine("other", IPv4Address("11.0.1.1"), (IPv4Address("11.0.1.2"),)),
            Service("shop", "db", cluster_ip=IPv4Address("11.0.4.1")),
            RouteTable("far", "far", 1, (Route(IPv4Network("11.0.5.0/24"), "service"),)),
        )
        addresses = NEVER[reason].split() + [net.node.ip] * (reason == "node")
        for address in addresses:
            net.name_server.addresses["evil.example"] = [address]
            for request in (get(address), connect(f"{address}:443"), get("evil.example")):
                assert net.status(request) == 403, address
        assert net.count(f"forbidden.{reason}") == 3 * len(addresses)
        assert net.status(get()) == 200


def test_a_cidr_stays_forbidden_until_its_last_subnet_is_deleted():
    with ProxyNetwork() as net:
        for name in ("one", "two"):
            net.vpc(name, "93.184.216.0/24")
        for name, status in (("one", 403), ("two", 200)):
            net.remove(net.view.subnets[f"{name}-subnet-1"])
            assert net.status(get()) == status


def test_other_ways_to_write_an_address_are_refused():
    with ProxyNetwork(allow=["*", "0.0.0.0/0"]) as net:
        for host in ("[::1]", "[::ffff:127.0.0.1]", "[fd00:ec2::254]"):
            assert net.status(get(host)) == net.status(connect(f"{host}:443")) == 403
        for host in ("127.1", "2130706433", "0x7f000001", "0177.0.0.1", "127.0.0.1.", "a@127.0.0.1", "%6co"):
            assert net.status(get(host)) == net.status(connect(f"{host}:443")) == 400
        assert net.name_server.asked == []


@pytest.mark.parametrize("missing", ["everything", "services", "subnets"])
def test_a_node_that_has_not_synced_connects_nowhere(missing: str):
    with ProxyNetwork() as net:
        if missing == "everything":
            net.view.synced = False
        else:
            net.remove(next(iter(getattr(net.view, missing).values())))
        assert net.status(get(WEB)) == 503
        assert (net.connections, net.count("not_ready")) == (0, 1)


@pytest.mark.parametrize(
    ("settings", "allowed", "refused"),
    [
        ({"allow": []}, "", f"web.example {WEB}"),
        ({"allow": ["Web.Example"]}, "web.example WEB.example.:443", f"a.web.example web.example:8080 {WEB}"),
        ({"allow": ["*.web.example"]}, "a.web.example", "web.example aweb.example a.web.example.evil"),
        ({"allow": ["web.example:8080"]}, "web.example:8080", "web.example"),
        ({"allow": ["93.184.0.0/16"]}, WEB, f"web.example 93.185.0.1 {WEB}:8080"),
        ({"allow": ["*:8080"], "deny": ["*.web.example"]}, "web.example:8080", "A.web.example.:8080"),
    ],
)
def test_the_lists_of_a_vpc(settings: dict[str, list[str]], allowed: str, refused: str):
    with ProxyNetwork() as net:
        net.configure("blue", **settings)
        assert {net.status(get(target)) for target in refused.split()} == {403}
        assert (net.name_server.asked, net.count("forbidden.not_allowed")) == ([], len(refused.split()))
        for target in allowed.split():
            assert net.status(get(target)) == 200
        assert net.run(talk(get()), on=net.green).endswith(b"ok")


def test_the_address_of_an_allowed_name_is_checked_too():
    with ProxyNetwork(deny=[WEB]) as net:
        net.name_server.addresses["intranet"] = ["172.20.0.1"]
        assert net.status(get()) == net.status(get("intranet")) == 403
        assert (net.count("forbidden.not_allowed"), net.count("forbidden.private")) == (1, 1)
        net.configure(allow=["intranet", "172.20.0.0/24"])
        assert net.status(get("intranet")) == 200


def test_a_name_is_resolved_once_and_each_address_is_checked_before_it_is_tried():
    with ProxyNetwork() as net:
        net.name_server.addresses |= {"two": ["11.0.0.9", WEB], "evil": ["11.0.0.9", "127.0.0.1"]}
        assert [net.status(get(name)) for name in ("two", "evil")] == [200, 403]
        assert net.name_server.asked == ["two", "evil"]


def test_a_change_of_the_list_reaches_open_connections():
    async def main() -> None:
        async with opened(connect()) as (tunnel, _), opened(get()) as (reader, writer):
            await reader.readuntil(b"ok")
            await tunnel.readuntil(b"established\r\n\r\n")
            net.configure(allow=[])
            writer.write(get())
            assert b" 403 " in await reader.readline()
            with pytest.raises(ConnectionResetError):
                await tunnel.read()

    with ProxyNetwork() as net:
        net.run(main(), on=net.blue, timeout=6)
        assert net.count("forbidden.not_allowed") == 2


@pytest.mark.parametrize(
    ("host", "covering"),
    [
        ("a.b.example", ["*", "*.b.example", "*.example", "a.b.example", "a.b.example"]),
        ("b.example", ["*", "*.example"]),
        ("example", ["*"]),
        (IPv4Address("11.1.2.3"), ["*", "0.0.0.0/0", "11.0.0.0/8", "11.1.2.3/32"]),
        (IPv4Address("11.0.255.255"), ["*", "0.0.0.0/0", "11.0.0.0/16", "11.0.0.0/8"]),
        (IPv4Address("12.0.0.0"), ["*", "0.0.0.0/0"]),
    ],
)
def test_every_rule_that_covers_a_host_is_found(host, covering):
    names = ["*", "*.example", "*.b.example", "a.b.example", "a.b.example:8080"]
    networks = ["0.0.0.0/0", "11.0.0.0/8", "11.0.0.0/16", "11.1.2.3"]
    settings = read(ProxySettings, {"deny": names + networks})
    assert sorted(str(rule.hosts) for rule in settings.deny.covering(host)) == covering


def test_a_long_list_makes_a_request_no_more_work():
    def calls_of_a_request(count):
        unrelated = [f"host-{n}.test" for n in range(count)] + [f"11.9.{n}.0/24" for n in range(count)]
        with ProxyNetwork(allow=[*unrelated, "web.example"], deny=unrelated) as net:
            assert net.status(get()) == 200
            with cProfile.Profile() as profile:
                assert net.status(get()) == 200
        ours = (each for each in profile.getstats() if "services/proxy/" in str(each.code))
        return sum(each.callcount for each in ours)

    assert calls_of_a_request(200) == calls_of_a_request(1) > 0


def test_a_list_has_at_most_500_rules():
    assert len(read(ProxySettings, {"allow": ["a.example"] * 500}).allow) == 500
    with pytest.raises(InvalidSettings, match="allow: tuple should have at most 500 items"):
        read(ProxySettings, {"allow": ["a.example"] * 501})


@pytest.mark.parametrize("rule", ["", "http://a", "*a.b", "a.*", "a:0", "a:", "10.0.0.1/8", "::1", "ü.de"])
def test_invalid_rules_are_explained(rule: str):
    with pytest.raises(InvalidSettings, match=r"allow\.0: .*allowed example\.com"):
        read(ProxySettings, {"allow": [rule]})


def test_the_access_log(caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(quotas, "LOG_LINES", 4)
    caplog.set_level(logging.INFO, "juneau.services.built_in.proxy")
    with ProxyNetwork() as net:
        net.configure("blue", accessLog=True)
        net.run(talk(get()), on=net.green)
        down = len(net.talk(get("web.example/secret")))
        net.talk(connect("10.80.0.10:443"))
        net.talk(get())
        assert net.count("not_logged") == 1
    who = "vpc=blue subnet=blue-subnet-1 pod=default/blue-pod-1 client=10.80.0.10"
    up = len("GET /secret/ HTTP/1.1\r\nHost: web.example\r\nVia: 1.1 juneau\r\n\r\n")
    assert [line.partition(" ms=")[0] for line in caplog.messages] == [
        f"{who} method=GET target=web.example:80 address={WEB} status=200 result=ok up={up} down={down}",
        f"{who} method=CONNECT target=10.80.0.10:443 address=10.80.0.10 status=403 result=forbidden.tenant"
        " up=0 down=0",
    ]


def test_the_class_is_loaded_without_the_code_for_http():
    code = "import sys, juneau.services.built_in.proxy.service as s\n"
    code += "exit(s.__package__ + '.session' in sys.modules)"
    subprocess.run([sys.executable, "-c", code], check=True, timeout=60)


@pytest.mark.parametrize(("pattern", "host"), [("web.example",) * 2, ("*.web.example", "a.web.example")])
def test_the_name_of_an_unusable_endpoint_does_not_lead_to_the_public_host(pattern, host):
    with ProxyNetwork() as net:
        request = f"GET http://{host}/ HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\r\n".encode()
        assert net.status(request) == 200
        net.put(ReservedNames("store", "blue", (pattern,)))
        assert net.status(request) == 502
        assert (net.connections, net.name_server.asked) == (1, [host])
