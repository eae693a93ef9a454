"""The caller lookup forgets deleted Pods, and only those."""

from ipaddress import IPv4Address
from types import SimpleNamespace

from juneau.model.caller_addresses import RECENT_S
from juneau.model.pod_identity import PodIdentity
from juneau.worker.process.recent_calls import RecentCalls

CLIENT = PodIdentity("shop", "client", "uid-1", "default", "node1")
BACKEND = PodIdentity("platform", "web", "uid-2", "default", "node1")


def test_a_pod_whose_interface_is_connected_again_is_not_forgotten():
    now = 0
    calls = RecentCalls(SimpleNamespace(recent_caller=lambda address, backend: 7), lambda: now)
    calls.on_pod(7, CLIENT)
    calls.on_pod(7, None)
    calls.on_pod(7, CLIENT)
    now = RECENT_S + 1
    calls.on_pod(8, BACKEND)
    assert calls.recent(IPv4Address("240.1.24.9"), BACKEND).pod == CLIENT
