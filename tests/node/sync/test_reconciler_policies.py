"""A Pod waits for its NetworkPolicies, and its NetworkEndpoint says why."""

from juneau.control.api import resources as res
from tests.manifests.manifest_text import pod, subnet, vpc
from tests.node.sync.reconciled_node import world
from tests.timing.waiting import until

POLICY = "{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: p}, spec: {ingress: [{}]}}"


async def test_a_pod_waits_while_its_rules_do_not_fit():
    async with world() as (made, node, _):
        objects = made.store.objects
        await made.apply(vpc("shop"), subnet("a", "shop"), pod("web", "a", "10.80.0.10"), POLICY)
        await until(lambda: node.view.pod("default", "web"))
        made.plane.is_full = True
        spec = {"nodeName": "here", "subnet": "a", "address": "10.80.0.10", "macAddress": "02:00:00:00:00:01"}
        owner = {"name": "web", "uid": objects.get(res.Pod, "web", "default").metadata.uid}
        spec |= {"podRef": owner, "hostInterface": "lo"}  # any interface that exists: the plane is in memory
        await made.store.create(res.NetworkEndpoint(metadata={"name": "web.eth0"}, spec=spec))

        def ready():
            return objects.get(res.NetworkEndpoint, "web.eth0", "default").status.condition("Ready")

        state = await until(ready)
        assert (state.status, made.plane.nics) == ("False", ())
        assert state.message.startswith("write policy_rule_map: all ")
        made.plane.is_full = False
        await until(lambda: ready().status == "True")
