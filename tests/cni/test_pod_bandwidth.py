"""A Pod with bandwidth annotations, from the container runtime's call to the daemon's buckets."""

from functools import partial

import pytest

from juneau.control.api.resources import Pod
from juneau.packetplane.bpf import abi
from juneau.packetplane.bpf.abi_bandwidth import DIRECTIONS, KEY, NO_POD, Bucket
from tests.cni.cni_harness import cni_harness, start
from tests.cni.fake_node import ANNOTATIONS, NETWORK
from tests.manifests.manifest_text import pod, subnet, vpc
from tests.timing.waiting import until

pytestmark = [
    pytest.mark.root,
    pytest.mark.slow,
    pytest.mark.parametrize("program", ["static"], indirect=True),
]

STANDARD_PLUGIN = {"type": "bandwidth", "capabilities": {"bandwidth": True}}


def limits(world):
    """Return the rates in the node's map, by owner and direction."""
    rates = {}
    for key, value in world.daemon.node.plane.maps.opened[abi.BANDWIDTH_MAP].items().items():
        _, ifindex, direction = KEY.unpack(key)
        owner = "vpc" if ifindex == NO_POD else "pod"
        rates[owner, list(DIRECTIONS)[direction]] = Bucket.unpack(value).bits_per_s
    return rates


def limited_pod(egress):
    annotations = f"kubernetes.io/ingress-bandwidth: 1M, kubernetes.io/egress-bandwidth: {egress}, "
    return pod("a", "blue").replace("annotations: {", "annotations: {" + annotations)


async def test_a_pod_starts_with_its_limits_beside_the_standard_plugin(node, monkeypatch):
    monkeypatch.setitem(NETWORK, "plugins", [*NETWORK["plugins"], STANDARD_PLUGIN])
    async with cni_harness(node) as world:
        await world.apply(vpc("blue", "{bandwidth: {egress: 1G}}"), subnet("blue", "blue"), limited_pod("2M"))
        runtime = {
            ANNOTATIONS: world.store.objects.get(Pod, "a", "default").metadata.annotations,
            "bandwidth": {"IngressRate": 10**6, "EgressRate": 2 * 10**6},
        }
        monkeypatch.setattr(node, "call", partial(node.call, runtimeConfig=runtime))

        await start(world, "a1", "a")
        of_vpc = {("vpc", "egress"): 10**9}
        of_pod = {("pod", "ingress"): 10**6, ("pod", "egress"): 2 * 10**6, ("vpc", "ingress"): 0}
        assert limits(world) == of_vpc | of_pod
        assert node.called() == []

        running = world.store.objects.get(Pod, "a", "default")
        changed = running.metadata.annotations | {"kubernetes.io/egress-bandwidth": "3M"}
        await world.store.update(running.with_metadata(annotations=changed))
        await until(lambda: limits(world)["pod", "egress"] == 3 * 10**6)

        await world.call("DEL", "a1")
        await until(lambda: limits(world) == of_vpc)
