"""NTP, syslog and the HTTP proxy of the image, with the clients and commands of their documents.

The nodes keep Linux's settings. One route leads to a Pod that plays a machine outside the cluster.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from functools import partial
from typing import Final

import pytest

from e2e.cluster.client import Client
from tests.docs.doc_blocks import block
from tests.e2e.objects import Object, ours, pod
from tests.timing.waiting import wait_until

pytestmark = pytest.mark.cluster

_NAME: Final = "built-in"
"""Of the namespace, the Vpc and the Subnet."""
_OUTSIDE: Final = "192.0.2.80"
_SETTINGS: Final = {
    "ntp": {"enabled": True, "upstreams": [_OUTSIDE]},
    "syslog": {"enabled": True, "sink": f"tcp://{_OUTSIDE}:514", "sinkFraming": "Lines"},
    "proxy": {"enabled": True, "allow": [f"{_OUTSIDE}:8080"]},
}
_SERVERS: Final = f"""
ip address add {_OUTSIDE}/32 dev eth0
chronyd -x -u root 'local stratum 3' allow
socat -u TCP-LISTEN:514,fork - &
exec /agnhost netexec
"""
_TIMEOUT_S: Final = 60


@pytest.fixture(scope="module")
def tenant(juneau: Client) -> Iterator[Client]:
    """The Pod `client` in a Subnet with all three services, and the Pod `outside` with their servers."""
    node = juneau.nodes[0]
    juneau.make_namespace(_NAME)
    juneau.apply(_outside(node.name), ours("Vpc", _NAME, virtualServices=_SETTINGS))
    juneau.apply(ours("Subnet", _NAME, vpc=_NAME, cidr="10.80.0.0/24"))
    juneau.kubectl("wait", "--for=jsonpath={.status.ntp}=10.80.0.3", f"subnet/{_NAME}")
    juneau.apply(pod("client", node.name, _NAME, subnet=_NAME, address="10.80.0.10"))
    juneau.kubectl("wait", "--for=condition=Ready", "pod", "--all", f"-n={_NAME}")
    via = juneau.kubectl("get", "pod", "outside", f"-n={_NAME}", "-o=jsonpath={.status.podIP}")
    node.run("ip", "route", "add", _OUTSIDE, "via", via)
    yield juneau
    node.run("ip", "route", "delete", _OUTSIDE)
    juneau.delete_namespace(_NAME)
    for kind in ("subnet", "vpc"):
        juneau.kubectl("delete", kind, _NAME)


def _outside(node: str) -> Object:
    found = pod("outside", node, _NAME)
    rights = {"capabilities": {"add": ["NET_ADMIN"]}}
    found["spec"]["containers"][0] |= {
        "command": ["sh", "-ec"],
        "args": [_SERVERS],
        "securityContext": rights,
    }
    return found


def _run(cluster: Client, script: str) -> str:
    return cluster.kubectl("exec", f"-n={_NAME}", "client", "-c=main", "--", "sh", "-ec", script)


def test_chronyd_gets_the_time_without_any_configuration(tenant: Client) -> None:
    said = _run(tenant, f"chronyd -Q -t {_TIMEOUT_S}")  # -Q: it only measures
    offset = re.search(r"System clock wrong by (\S+) seconds", said)
    assert offset, said
    assert abs(float(offset[1])) < 1


def test_a_message_of_logger_reaches_the_sink_with_its_origin(tenant: Client) -> None:
    _run(tenant, block("docs/operate/built-in-services.md", "send", "sh"))
    logs = partial(tenant.kubectl, "logs", f"-n={_NAME}", "outside")
    wait_until(lambda: "is paid" in logs())
    log = logs()
    place = f'vpc="{_NAME}" subnet="{_NAME}" ns="{_NAME}" pod="client" ip="10.80.0.10"'
    origin = f'[vpc@32473 {place} node="{tenant.nodes[0].name}" seq="1"]'
    assert f"<13>1 - - shop - - {origin} order 17 is paid" in log


@pytest.mark.parametrize("how", ["--no-proxytunnel", "--proxytunnel"])
def test_curl_reaches_a_server_outside_through_the_proxy(tenant: Client, how: str) -> None:
    assert _run(tenant, f"curl -sS -m {_TIMEOUT_S} {how} http://{_OUTSIDE}:8080/hostname") == "outside"


def test_the_proxy_refuses_a_port_that_is_not_allowed(tenant: Client) -> None:
    said = _run(tenant, f"curl -sS -m {_TIMEOUT_S} -w '%{{http_code}}' http://{_OUTSIDE}:514/")
    assert said.startswith(f"juneau proxy: {_OUTSIDE}:514: ")
    assert said.endswith("403")
