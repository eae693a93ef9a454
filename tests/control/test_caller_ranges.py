"""Which Vpc gets which caller range, also over deletions and restores, and what admission says."""

from datetime import timedelta
from ipaddress import IPv4Network

import pytest

from juneau.control.api.admission import Denied
from juneau.control.api.conversion import caller_ranges
from juneau.control.api.conversion.vpcs_and_services import vpc_of
from juneau.control.api.graph.object_index import Objects
from juneau.control.api.resources import AllocationLease, Condition, Service, Status, Subnet, Vpc, now
from juneau.control.api.resources.core import CALLER_ADDRESSES
from juneau.control.controllers import vpc as vpc_controller
from juneau.control.store.embedded import EmbeddedStore
from juneau.control.webhooks import daemon_set_warnings
from juneau.model.caller_addresses import DEFAULT_POOL, check_pool
from juneau.worker.members import claim_of
from tests.control import admission_kit as kit
from tests.control.cluster import Cluster, parse
from tests.manifests.manifest_text import subnet, vpc

embedded = pytest.mark.parametrize("cluster", ["embedded"], indirect=True)

ALLOCATED = "juneau.loutres.me/allocated"
PROVIDER = "{service: {provider: {natSourceSubnet: platform, callerAddresses: %s}}}"
CONSUMER = "{service: {consume: true}}"


def platform(is_allowed="true", cidr="10.80.0.0/24"):
    return vpc("platform", PROVIDER % is_allowed), subnet("platform", "platform", cidr)


def range_of(cluster, name):
    return next(iter(cluster.get(Vpc, name).status.caller_ranges), None)


def exported(cluster, name, new_name=""):
    """Return a Vpc as a backup has it: without uid and status."""
    found = cluster.get(Vpc, name)
    [made] = parse(vpc(new_name or name, CONSUMER))
    return made.with_metadata(annotations=found.metadata.annotations)


@pytest.fixture
async def small():
    """A cluster whose pool has four ranges, of which the last has the broadcast address."""
    cluster = Cluster(caller_pool=IPv4Network("255.255.192.0/18"))
    await cluster.start()
    await cluster.apply(*platform())
    yield cluster
    assert await cluster.stop() is None


async def test_only_a_vpc_that_can_call_a_provider_gets_a_range_and_then_keeps_it(cluster):
    pool = "{endpointPool: {cidrs: [10.80.255.0/28]}}"
    await cluster.apply(*platform("false"), vpc("red", CONSUMER), vpc("blue", pool), vpc("closed"))
    assert not any(each.status.caller_ranges for each in cluster.objects.all(Vpc))
    await cluster.apply(*platform())
    ranges = {each.name: each.status.caller_ranges for each in cluster.objects.all(Vpc)}
    assert {name for name in ranges if ranges[name]} == {"red", "blue"}
    assert ranges["red"] != ranges["blue"]
    assert ranges["red"][0].subnet_of(DEFAULT_POOL)
    assert cluster.get(Vpc, "red").metadata.annotations[ALLOCATED] == f"red={ranges['red'][0]}"
    await cluster.apply(*platform("false"), vpc("red"))
    assert cluster.get(Vpc, "red").status.caller_ranges == ranges["red"]


async def test_a_vpc_that_is_created_again_gets_another_range_but_a_restored_one_its_own(cluster):
    await cluster.apply(*platform(), vpc("red", CONSUMER))
    first = range_of(cluster, "red")
    backup = exported(cluster, "red")
    await cluster.delete(Vpc, "red")
    assert caller_ranges.lease_at(cluster.objects, first).status.is_true(caller_ranges.RELEASED)
    await cluster.apply(vpc("red", CONSUMER))
    assert range_of(cluster, "red") not in (None, first)
    await cluster.delete(Vpc, "red")
    await cluster.apply(backup)
    assert range_of(cluster, "red") == first
    assert not caller_ranges.lease_at(cluster.objects, first).status.is_true(caller_ranges.RELEASED)


@embedded
@pytest.mark.parametrize("is_deleted", [False, True])
async def test_no_annotation_gives_a_vpc_the_range_of_another(cluster, is_deleted):
    await cluster.apply(*platform(), vpc("red", CONSUMER))
    taken = range_of(cluster, "red")
    copy = exported(cluster, "red", "copy")
    edited = copy.with_metadata(name="edited", annotations={ALLOCATED: f"edited={taken}"})
    if is_deleted:
        await cluster.delete(Vpc, "red")
    await cluster.apply(copy, edited)
    assert len({None, taken, range_of(cluster, "copy"), range_of(cluster, "edited")}) == 4
    assert cluster.state(Vpc, "edited", "AddressKept").reason == "AddressChanged"


@embedded
@pytest.mark.parametrize(
    "text", ["red=10.80.0.0/20", "red=240.0.0.0/8", "red=255.255.240.0/20", "red=x", "="]
)
async def test_a_record_that_names_no_range_is_ignored(cluster, text):
    [red] = parse(vpc("red", CONSUMER))
    await cluster.apply(*platform(), red.with_metadata(annotations={ALLOCATED: text}))
    assert range_of(cluster, "red").subnet_of(DEFAULT_POOL)
    assert range_of(cluster, "red").prefixlen == 20


async def restore(cluster, *objects):
    await cluster.stop()
    cluster.store = cluster.controllers = EmbeddedStore(cluster.admit)
    await cluster.write(*objects)
    await cluster.start()
    await cluster.settled()


@pytest.mark.parametrize("with_leases", [False, True])
async def test_a_restore_keeps_ranges_although_a_new_vpc_comes_first(small, with_leases):
    await small.apply(vpc("red", CONSUMER), vpc("blue", CONSUMER))
    before = {name: range_of(small, name) for name in ("red", "blue")}
    leases = filter(caller_ranges.is_lease, small.objects.all(AllocationLease)) if with_leases else ()
    leases = [each.with_metadata(uid="", resource_version="") for each in leases]
    await restore(
        small, *platform(), vpc("new", CONSUMER), *leases, *(exported(small, name) for name in before)
    )
    assert {name: range_of(small, name) for name in before} == before
    assert range_of(small, "new") not in (None, *before.values())


@embedded
async def test_after_an_older_backup_new_vpcs_do_not_repeat_the_forgotten_ranges(cluster):
    """Of 16,384 ranges, three of five repeat by chance less than once in a billion runs."""
    later = [vpc(f"later-{number}", CONSUMER) for number in range(5)]
    await cluster.apply(*platform(), *later)
    forgotten = {range_of(cluster, f"later-{number}") for number in range(5)}
    await restore(cluster, *platform(), *later)
    assert len(forgotten & {range_of(cluster, f"later-{number}") for number in range(5)}) < 3


async def test_a_deleted_vpcs_range_is_reused_last_and_never_within_a_day(small, monkeypatch):
    def after(**time):
        monkeypatch.setattr(vpc_controller, "now", lambda: now() + timedelta(**time))

    await small.apply(vpc("gone", CONSUMER))
    freed = range_of(small, "gone")
    await small.delete(Vpc, "gone")
    after(days=2)
    await small.apply(vpc("a", CONSUMER), vpc("b", CONSUMER))
    assert len({None, freed, range_of(small, "a"), range_of(small, "b")}) == 4
    after(hours=23, minutes=50)
    await small.apply(vpc("c", CONSUMER))
    assert range_of(small, "c") is None
    assert small.state(Vpc, "c", "CallerRangeAllocated").reason == "Exhausted"
    after(hours=24, minutes=1)
    await small.stop()  # the time of the deletion is in the store
    await small.start()
    await small.settled()
    assert range_of(small, "c") == freed
    assert small.get(Vpc, "c").status.condition("CallerRangeAllocated") is None


def test_a_released_range_is_not_reused_while_a_restored_vpc_holds_it():
    """The controller may not have cleared the lease's condition yet."""
    cidr = IPv4Network("240.0.16.0/20")
    [red] = kit.parse(vpc("red", CONSUMER))
    long_ago = now() - timedelta(days=2)
    released = Condition(
        type=caller_ranges.RELEASED, status="True", reason="Gone", last_transition_time=long_ago
    )
    lease = caller_ranges.new_lease(red.with_metadata(uid="earlier"), cidr)
    lease = lease.model_copy(update={"status": Status(conditions=(released,))})
    objects = kit.existing()
    objects.put(lease)
    assert caller_ranges.find_longest_released_lease(objects, kit.INSTALLATION, now()) is lease
    objects.put(red.with_metadata(annotations={ALLOCATED: caller_ranges.annotation_value(red, cidr)}))
    assert caller_ranges.find_longest_released_lease(objects, kit.INSTALLATION, now()) is None


@embedded
async def test_a_copy_does_not_inherit_a_range_whose_lease_is_lost(cluster):
    await cluster.apply(*platform(), vpc("red", CONSUMER))
    taken = range_of(cluster, "red")
    await restore(cluster, *platform(), exported(cluster, "red", "copy"))
    assert range_of(cluster, "copy") not in (None, taken)


@pytest.mark.parametrize(
    ("pool", "cause"),
    [("10.0.0.0/8", "not inside"), ("224.0.0.0/3", "not inside"), ("240.0.0.0/21", "smaller than")],
)
def test_an_unusable_pool_is_rejected(pool, cause):
    check_pool(IPv4Network("240.0.0.0/20"))
    with pytest.raises(ValueError, match=cause):
        check_pool(IPv4Network(pool))


async def test_no_range_has_addresses_of_the_clusters_pods_or_services():
    cluster = Cluster(
        caller_pool=IPv4Network("240.0.0.0/18"),
        extra_service_cidrs=[IPv4Network("240.0.0.0/19")],
        extra_pod_cidrs=[IPv4Network("240.0.33.0/24")],
    )
    await cluster.start()
    await cluster.apply(*platform(), vpc("red", CONSUMER))
    await cluster.apply(vpc("blue", CONSUMER))
    assert str(range_of(cluster, "red")) == "240.0.48.0/20"
    assert range_of(cluster, "blue") is None
    assert await cluster.stop() is None


async def test_only_subnets_of_a_provider_that_allows_it_have_the_lookup():
    from juneau.services.built_in.caller_lookup.service import CallerLookup

    cluster = Cluster([claim_of(CallerLookup())])
    await cluster.start()
    await cluster.apply(*platform(), vpc("red", CONSUMER), subnet("red", "red"))
    [lookup] = cluster.get(Subnet, "platform").status.services
    assert (lookup.name, lookup.address) == ("caller-lookup", "10.80.0.2")
    assert not cluster.get(Subnet, "red").status.services
    await cluster.apply(*platform("false"))
    assert not cluster.get(Subnet, "platform").status.services
    assert await cluster.stop() is None


# Admission


def namespace(label):
    labels = f"{{juneau.loutres.me/subnet: {label}}}" if label else "{}"
    return f"{{apiVersion: v1, kind: Namespace, metadata: {{name: team, labels: {labels}}}}}\n"


def service(value='"true"', spec="clusterIP: 10.96.0.80", more=""):
    metadata = (
        f"{{name: web, namespace: team, annotations: {{juneau.loutres.me/caller-addresses: {value}{more}}}}}"
    )
    ports = "selector: {app: web}, ports: [{port: 80}]"
    return f"{{apiVersion: v1, kind: Service, metadata: {metadata}, spec: {{{ports}, {spec}}}}}"


def warnings(cluster, text):
    [new] = parse(text)
    return " ".join(map(str, cluster.warn(cluster.objects, new, None)))


@embedded
@pytest.mark.parametrize(
    ("is_allowed", "label", "spec", "reason", "text"),
    [
        ("false", "platform", "clusterIP: 10.96.0.80", "NotAllowed", "does not allow it"),
        ("true", "", "clusterIP: 10.96.0.80", "NotInVpc", "in the cluster network"),
        ("true", "platform", "clusterIP: None", "NoClusterIP", "without a ClusterIP"),
    ],
)
async def test_an_annotation_without_effect_gets_a_warning_and_a_condition(
    cluster, is_allowed, label, spec, reason, text
):
    await cluster.apply(*platform(is_allowed), namespace(label))
    assert text in warnings(cluster, service(spec=spec))
    await cluster.apply(service(spec=spec))
    assert cluster.get(Service, "web", "team").condition(CALLER_ADDRESSES).reason == reason


@embedded
async def test_the_condition_ends_when_the_operator_allows_it(cluster):
    await cluster.apply(*platform("false"), namespace("platform"), service())
    await cluster.apply(*platform())
    assert cluster.get(Service, "web", "team").condition(CALLER_ADDRESSES) is None
    assert warnings(cluster, service()) == ""


@embedded
async def test_backends_outside_the_provider_get_a_warning(cluster):
    await cluster.apply(*platform(), namespace(""))
    in_platform = service(more=", juneau.loutres.me/vpc: platform")
    assert "outside Vpc platform" in warnings(cluster, in_platform)
    await cluster.apply(in_platform)
    metadata = "{name: web, namespace: team, labels: {app: web}, annotations: {%s}}"
    pod = (
        f"{{apiVersion: v1, kind: Pod, metadata: {metadata}, spec: {{containers: [{{name: a, image: a}}]}}}}"
    )
    assert "outside Vpc platform" in warnings(cluster, pod % "")
    assert warnings(cluster, pod % "juneau.loutres.me/subnet: platform") == ""


@embedded
@pytest.mark.parametrize(
    ("policy", "strategy", "pod", "expected"),
    [
        ("Local", {"rollingUpdate": {"maxSurge": 0}}, {}, ["maxSurge: 1"]),
        ("Local", {"rollingUpdate": {"maxSurge": "0%"}}, {}, ["maxSurge: 1"]),
        ("Local", {"type": "OnDelete"}, {}, ["maxSurge: 1"]),
        ("Local", {"rollingUpdate": {"maxSurge": "10%"}}, {}, []),
        ("Cluster", {"rollingUpdate": {"maxSurge": 0}}, {}, []),
        ("Local", {"rollingUpdate": {"maxSurge": 1}}, {"hostNetwork": True}, ["outside Vpc platform"]),
    ],
)
async def test_warnings_about_a_daemon_set(cluster, policy, strategy, pod, expected):
    spec = f"clusterIP: 10.96.0.80, internalTrafficPolicy: {policy}"
    await cluster.apply(*platform(), namespace("platform"), service(spec=spec))
    template = {"metadata": {"labels": {"app": "web"}}, "spec": pod}
    daemon_set = {"kind": "DaemonSet", "spec": {"template": template, "updateStrategy": strategy}}
    found = daemon_set_warnings.warnings(cluster.objects, {"namespace": "team", "object": daemon_set})
    assert len(found) == len(expected)
    assert all(text in str(warning) for text, warning in zip(expected, found, strict=True))


@embedded
async def test_what_admission_refuses(cluster):
    await cluster.apply(*platform(), namespace("platform"))
    default = "{service: {provider: {natSourceSubnet: default, callerAddresses: true}}}"
    for text, cause in (
        (service('"True"'), 'write "true" or "false"'),
        (service().replace("web, namespace: team", "caller-lookup, namespace: juneau"), "search domains"),
        (vpc("default", default), "could forge"),
        (subnet("forged", "platform", "240.1.16.0/24"), "no unicast addresses"),
        (vpc("forged", "{endpointPool: {cidrs: [240.1.16.0/28]}}"), "no unicast addresses"),
    ):
        with pytest.raises(Denied, match=cause):
            warnings(cluster, text)


@embedded
async def test_a_large_nat_source_subnet_gets_a_warning(cluster):
    await cluster.apply(*platform("false", "10.80.0.0/20"))
    assert "not among the first 2048" in warnings(cluster, platform()[0])


@embedded
async def test_turning_them_off_names_the_services_that_use_them(cluster):
    await cluster.apply(*platform(), namespace("platform"), service())
    [new] = parse(platform("false")[0])
    [warning] = cluster.warn(cluster.objects, new, cluster.get(Vpc, "platform"))
    assert "Service team/web" in warning.cause


@embedded
async def test_the_advice_for_a_namespace_selector_names_caller_ranges(cluster):
    await cluster.apply(*platform(), namespace("platform"))
    spec = "{podSelector: {}, ingress: [{from: [{namespaceSelector: {matchLabels: {tenant: red}}}]}]}"
    kind = "apiVersion: networking.k8s.io/v1, kind: NetworkPolicy"
    assert "caller range" in warnings(
        cluster, f"{{{kind}, metadata: {{name: a, namespace: team}}, spec: {spec}}}"
    )


def test_an_update_is_checked_only_if_it_changes_the_annotation():
    stored = kit.existing(*platform(), namespace("platform"), service())
    assert 'write "true" or "false"' in kit.refusal(stored, service('"True"'))
    invalid = kit.existing(*platform(), namespace("platform"), service('"True"'))
    assert kit.refusal(invalid, service('"True"', "clusterIP: 10.96.0.80, type: NodePort")) == ""


def interface(pod, subnet_name):
    return (
        f"{{kind: NetworkInterface, metadata: {{name: {pod}.eth0, namespace: team}},"
        f" spec: {{podRef: {{name: {pod}}}, subnet: {subnet_name}}}, status: {{podLabels: {{app: web}}}}}}\n"
    )


@pytest.mark.parametrize(("earlier_pods", "is_warned"), [(255, True), (256, False)])
def test_only_the_first_pods_are_searched_for_a_stray_backend(earlier_pods, is_warned):
    objects = kit.existing(*platform(), namespace("platform"), vpc("red"), subnet("red", "red"))
    inside, stray = kit.parse(interface("inside", "platform"), interface("stray", "red"))
    for number in range(earlier_pods):
        objects.put(inside.with_metadata(name=f"inside-{number}.eth0"))
    objects.put(stray)
    assert ("Pod stray is outside Vpc platform" in " ".join(kit.warnings(objects, service()))) == is_warned


@pytest.mark.parametrize(("name", "is_allowed"), [("platform", True), ("default", False)])
def test_nodes_never_allow_them_in_the_cluster_network(name, is_allowed):
    """Admission refuses such a Vpc, but a Vpc can be stored while the webhooks are not installed."""
    [stored] = kit.parse(vpc(name, PROVIDER % "true"))
    stored = stored.model_copy(update={"status": stored.status.model_copy(update={"vpc_id": 1})})
    assert vpc_of(stored).caller_addresses is is_allowed


@pytest.mark.parametrize(
    ("name", "cidr", "is_admitted"),
    [
        ("default", "240.16.0.0/16", True),
        ("default", "255.255.0.0/16", False),
        ("default", "224.16.0.0/16", False),
        ("red", "240.16.0.0/16", False),
    ],
)
def test_only_the_cluster_network_may_be_where_caller_ranges_are(name, cidr, is_admitted):
    refusal = kit.refusal(Objects(), subnet(name, name, cidr))
    if is_admitted:
        assert refusal == ""
    else:
        assert "no unicast addresses" in refusal
