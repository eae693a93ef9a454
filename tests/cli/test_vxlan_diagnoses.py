"""What `kubectl juneau trace` concludes from the results of `juneau.node.vxlan_check` on two nodes."""

from __future__ import annotations

from contextlib import nullcontext
from ipaddress import IPv4Address

import pytest

from juneau.cli.kubectl import vxlan_check
from tests.cli.simulated_cluster import NODES, world

GOOD = {"port": 14789, "address": NODES["two"], "sent": 1450, "received": 1450}


@pytest.mark.parametrize(
    ("second", "cause", "advice"),
    [
        ({"port": 4789, "received": 0}, "port 14789 on node one, but 4789 on node two", "rollout status"),
        ({"address": "192.0.2.99"}, "it sends from 192.0.2.99, not from its InternalIP", "--node-ip"),
        ({"address": "0.0.0.0"}, "node two has no route there", "routes of this node"),
        ({"received": 0}, "do not pass the overlay from node one to node two", "check that the firewalls"),
        ({"received": 64}, "packets of 1450 bytes do not pass", "node.mtu"),
    ],
)
def test_one_cause(second: dict[str, object], cause: str, advice: str, monkeypatch: pytest.MonkeyPatch):
    results = {"one": GOOD | {"address": NODES["one"]}, "two": GOOD | second}
    for each in results.values():
        each["address"] = int(IPv4Address(each["address"]))
    steps = iter([{node: each[step] for node, each in results.items()} for step in GOOD])
    monkeypatch.setattr(vxlan_check, "_run_test_process", lambda *_: nullcontext())
    monkeypatch.setattr(vxlan_check, "_read_next_numbers", lambda _: next(steps))
    with world() as cluster:
        (found,) = vxlan_check.check_overlay(cluster, "one", "two")
    assert cause in found.cause
    assert advice in found.advice
