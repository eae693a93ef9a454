"""A label that names a missing Subnet changes nobody's access, and each disconnection is announced."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack

import pytest

from juneau.control.api.mutation.namespace_decision import RECORD
from juneau.control.api.resources import Namespace, NetworkInterface, Pod, Service, Subnet, Vpc, VpcEndpoint
from juneau.control.api.resources.core import NODE_PROOF, NODE_READY
from juneau.control.controllers.metrics import ControllerMetrics
from juneau.control.store.interface import Refused
from juneau.model.tenant_trust import Tenancy
from tests.control.cluster import Cluster, node, parse
from tests.manifests.manifest_text import endpoint, namespace, pod, service, subnet, vpc
from tests.node.observe.scraped_metrics import total

SPEC = "{service: {internal: true}, endpointPool: {cidrs: [10.80.255.0/28]}%s}"
BY_LABEL = vpc("blue", SPEC % "")
FOR_ALL = vpc("blue", SPEC % ", allowedNamespaces: {}")
FOR_OTHERS = vpc("blue", SPEC % ", allowedNamespaces: {matchLabels: {team: other}}")
ON_A_NODE = "{nodeName: one}"
BOTH_VPCS = pytest.mark.parametrize("blue", [BY_LABEL, FOR_ALL], ids=["by label", "by selector"])


def label(value):
    return namespace("default", value)


def late(vpc_name, name="late"):
    return subnet(name, vpc_name, "10.80.1.0/24")


async def add_node(cluster):
    """With strict tenancy, a Pod may name only a node on which juneau has started."""
    created = await cluster.store.create(node("one", "192.0.2.1"))
    proof = {NODE_PROOF: created.expected_proof}
    await cluster.store.update(created.with_metadata(labels={NODE_READY: "true"}, annotations=proof))


@pytest.fixture
def blue():
    return BY_LABEL


@pytest.fixture
async def tenant(request, blue):
    """The namespace `default`, with two running Pods, a Service and its endpoint in Vpc `blue`."""
    cluster = Cluster(tenancy=Tenancy(strict=getattr(request, "param", True)))
    await cluster.start()
    await add_node(cluster)
    await cluster.apply(blue, subnet("a", "blue"), vpc("red"), subnet("r", "red"), label("a"))
    await cluster.apply(pod("p", spec=ON_A_NODE), pod("q", spec=ON_A_NODE), pod("unscheduled"))
    web = service("web", "{clusterIP: 10.96.0.80, ports: [{port: 80}]}", "blue")
    await cluster.apply(web, endpoint("e", "blue"))
    yield cluster
    assert await cluster.stop() is None


def has_access(cluster):
    """Return whether the namespace may use `blue`. Its Pods, Service and endpoint, and the metric, agree."""
    allowed = cluster.get(NetworkInterface, "p.eth0").status.condition("NamespaceAllowed")
    metrics = ControllerMetrics()
    metrics.lead(cluster.manager)
    found = (
        allowed is None or allowed.status == "True",
        cluster.get(Service, "web").problem is None,
        cluster.state(VpcEndpoint, "e", "ServiceAccepted").status == "True",
        total(metrics.text().decode(), "controller_disconnected_pods", vpc="blue"),
    )
    assert found in ((True, True, True, 0), (False, False, False, 2))
    return found[0]


def warnings(cluster, change):
    [new] = parse(change)
    return "\n".join(map(str, cluster.warn(cluster.objects, new, cluster.objects.at(new.key))))


@BOTH_VPCS
async def test_a_missing_subnet_refuses_only_new_pods(tenant):
    said = warnings(tenant, label("typo"))
    assert "new Pods are refused until it is created, but running Pods stay connected" in said
    assert "to disconnect them, set the label to Revoked" in said
    assert "this disconnects" not in said

    for value in "typo", "late":
        await tenant.apply(label(value))
        assert has_access(tenant)
        with pytest.raises(Refused, match=f"there is no Subnet {value}"):
            await tenant.apply(pod("new"))

    await tenant.apply(late("blue"), pod("new"))
    assert has_access(tenant)


async def test_the_kept_vpc_admits_no_new_pod_and_opens_no_other_vpc(tenant):
    await tenant.apply(label("typo"), service("foreign", vpc="red"))
    assert tenant.get(Service, "foreign").problem.reason == "NamespaceNotAllowed"
    for name in "a", "r", "default":
        with pytest.raises(Refused, match="Namespace default may not use"):
            await tenant.apply(pod("new", name))


@pytest.mark.parametrize(
    ("tenant", "blue"), [(True, BY_LABEL), (True, FOR_ALL), (False, BY_LABEL)], indirect=["tenant"]
)
@pytest.mark.parametrize("value", ["Revoked", "revoked", "REVOKED"])
async def test_a_revocation_lasts_until_the_label_names_a_subnet_that_exists(tenant, value):
    said = warnings(tenant, label(value))
    assert "this disconnects 2 running Pods: Namespace default may not use any Vpc" in said
    assert "there is no Subnet" not in said
    await tenant.apply(label(value))
    assert not has_access(tenant)

    for missing in "typo", "late":
        said = warnings(tenant, label(missing))
        assert ("stays revoked" in said, "stay connected" in said) == (True, False)
        await tenant.apply(label(missing))
        assert not has_access(tenant)
        with pytest.raises(Refused, match="was Revoked, and now names a missing Subnet"):
            await tenant.apply(pod("new", "a"))

    await tenant.apply(late("blue"))
    assert has_access(tenant)


async def test_a_subnet_may_have_the_name_revoked(tenant):
    await tenant.apply(late("blue", "revoked"), label("revoked"), pod("new"))
    assert has_access(tenant)
    await tenant.delete(Pod, "new")
    with pytest.raises(Refused, match="this disconnects 2 running Pods"):
        await tenant.delete(Subnet, "revoked")


@pytest.mark.parametrize(
    "move", [[label("r")], [label("late"), late("red")]], ids=["by the label", "by a late Subnet"]
)
async def test_a_slip_does_not_undo_a_move(tenant, move):
    await tenant.apply(*move[:-1])
    assert "this disconnects 2 running Pods" in warnings(tenant, move[-1])
    await tenant.apply(move[-1])
    assert not has_access(tenant)

    assert "stay connected" not in warnings(tenant, label("typo"))
    await tenant.apply(label("typo"))
    assert not has_access(tenant)


async def test_the_deletion_of_a_subnet_does_not_undo_a_move(tenant):
    await tenant.apply(label("late"), late("red"))
    with pytest.raises(Refused, match="Namespace default would get Vpc blue back"):
        await tenant.delete(Subnet, "late")

    await tenant.apply(label("Revoked"))
    await tenant.delete(Subnet, "late")
    assert not has_access(tenant)


async def test_pods_stay_connected_if_the_empty_subnet_in_their_label_is_deleted(tenant):
    await tenant.apply(late("blue"), label("late"))
    await tenant.delete(Subnet, "late")
    assert (tenant.objects.get(Subnet, "late"), has_access(tenant)) == (None, True)


async def test_without_a_record_the_subnet_in_the_label_stays_while_pods_depend_on_it(tenant):
    await tenant.apply(late("blue"))
    tenant.admits = False  # as if a release without the record had changed the label
    await tenant.apply(label("late"))
    tenant.admits = True
    with pytest.raises(Refused, match="this disconnects 2 running Pods"):
        await tenant.delete(Subnet, "late")

    # Pods that are ending do not hold it back.
    for name in "p", "q":
        await tenant.store.update(tenant.get(Pod, name).with_metadata(finalizers=("example.test/slow",)))
        await tenant.delete(Pod, name)
    await tenant.delete(Subnet, "late")
    assert tenant.objects.get(Subnet, "late") is None


async def test_a_label_that_bypasses_admission_keeps_no_vpc(tenant):
    await tenant.apply(label("typo"))
    stored = tenant.get(Namespace, "default")
    tenant.admits = False
    await tenant.store.update(stored.with_metadata(labels={"juneau.loutres.me/subnet": "other"}))
    await tenant.settled()
    assert not has_access(tenant)


@pytest.mark.parametrize("is_removed", [False, True], ids=["replaced", "removed"])
async def test_only_admission_writes_the_record(tenant, is_removed):
    await tenant.apply(label("typo"))
    annotations = {} if is_removed else tenant.get(Namespace, "default").metadata.annotations
    await tenant.apply(label("Revoked"), label("typo"))
    await tenant.store.update(tenant.get(Namespace, "default").with_metadata(annotations=annotations))
    await tenant.settled()
    assert not has_access(tenant)


async def test_a_copy_of_a_namespace_keeps_no_vpc(tenant):
    await tenant.apply(label("typo"))
    annotations = tenant.get(Namespace, "default").metadata.annotations
    [copy] = parse(namespace("copy", "typo"))
    created = await tenant.store.create(copy.with_metadata(annotations=annotations))
    assert created.metadata.annotations[RECORD] == ""


async def test_a_later_vpc_of_the_same_name_is_not_kept(tenant):
    await tenant.apply(label("r"), label("typo"), service("waits", vpc="red"))
    assert tenant.get(Service, "waits").problem.reason == "ServiceRoutingDisabled"
    await tenant.delete(Subnet, "r")
    await tenant.delete(Vpc, "red")
    await tenant.apply(vpc("red"))
    assert tenant.get(Service, "waits").problem.reason == "NamespaceNotAllowed"


@pytest.mark.parametrize(
    "change",
    [FOR_OTHERS, subnet("a", "blue", more=", allowedNamespaces: {matchLabels: {team: other}}")],
    ids=["Vpc", "Subnet"],
)
async def test_a_selector_announces_a_disconnection_once(tenant, change):
    assert "this disconnects 2 running Pods: Namespace default may not use" in warnings(tenant, change)
    await tenant.apply(change)
    assert tenant.get(NetworkInterface, "p.eth0").status.condition("NamespaceAllowed").status == "False"
    assert "this disconnects" not in warnings(tenant, label("Revoked"))


async def test_a_selector_that_keeps_the_namespace_announces_nothing(tenant):
    assert "this disconnects" not in warnings(tenant, FOR_ALL)


@pytest.mark.api
async def test_the_api_server_passes_on_the_warnings_and_stores_the_record(installed):
    from tests.control.kubernetes_cluster import KubernetesCluster

    async def kubectl(*arguments):
        done = await asyncio.to_thread(installed.plane.kubectl, *arguments)
        await cluster.settled()
        return done.stdout

    async def relabel(*arguments):
        return await kubectl("label", "--overwrite", "namespace", "slips", *arguments)

    def is_allowed():
        allowed = cluster.get(NetworkInterface, "p.eth0", "slips").status.condition("NamespaceAllowed")
        return allowed is None or allowed.status == "True"

    async with AsyncExitStack() as stack:
        cluster = await stack.enter_async_context(KubernetesCluster(installed, tenancy=Tenancy(strict=True)))
        await cluster.start()
        stack.push_async_callback(cluster.stop)
        await add_node(cluster)
        terms = "[{key: team, operator: Exists}, {key: banned, operator: DoesNotExist}]"
        await cluster.apply(vpc("blue", f"{{allowedNamespaces: {{matchExpressions: {terms}}}}}"))
        await cluster.apply(subnet("a", "blue"), namespace("slips", ""))
        await relabel("team=a")
        await cluster.apply(pod("p, namespace: slips", "a", spec=ON_A_NODE))

        # The namespace has no label of juneau yet.
        announced = "Warning: Namespace slips: this disconnects 1 running Pod"
        assert announced in await relabel("team-", "--dry-run=server")
        assert announced in await relabel("banned=yes", "--dry-run=server")
        patch = "patch", "vpc/blue", "--type=merge", '--patch={"spec": {"allowedNamespaces": null}}'
        assert "Warning: Vpc blue: this disconnects 1 running Pod" in await kubectl(
            *patch, "--dry-run=server"
        )

        await relabel("juneau.loutres.me/subnet=a")
        await kubectl(*patch)
        assert "running Pods stay connected" in await relabel("juneau.loutres.me/subnet=typo")
        await kubectl("annotate", "namespace", "slips", f"{RECORD}-")
        assert is_allowed()
        kept = cluster.get(Namespace, "slips").metadata.annotations[RECORD]

        assert announced in await relabel("juneau.loutres.me/subnet=revoked")
        assert "stays revoked" in await relabel("juneau.loutres.me/subnet=typo")
        await kubectl("annotate", "--overwrite", "namespace", "slips", f"{RECORD}={kept}")
        assert not is_allowed()
