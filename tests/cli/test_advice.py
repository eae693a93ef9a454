"""Where `kubectl juneau` tells a user to delete or remove something, doing so cures the problem.

test_diagnoses.py follows the advice that adds or changes an object.
"""

import re

import pytest

from juneau.control.api import resources as res
from juneau.model.addressing import InstalledService
from tests.cli.nat_gateway_objects import TABLE
from tests.cli.simulated_cluster import NODES, core, network, ours, pod, routes, service, world

pytestmark = [pytest.mark.root, pytest.mark.slow]

BLUE_SPEC = {"service": {"consume": True}, "endpointPool": {"cidrs": ["10.80.255.0/28"]}}
BLUE = [*network("blue", "10.80.0.0/24", **BLUE_SPEC), pod("client", "blue", "10.80.0.10")]
LABELLED = core("Namespace", "default", labels={f"{res.ANNOTATION}subnet": "blue"})
OWNER = [{"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": "set", "uid": "1", "controller": True}]
TO_WEB = "trace --from client --to web:80"


def endpoint(name, vpc, **spec):
    return ours("VpcEndpoint", name, vpc=vpc, service={"namespace": "default", "name": name}, **spec)


def advice_of(cluster, command):
    """Return the advice for the only problem that the command finds."""
    [problem] = cluster.run(command).problems
    return problem["advice"]


def assert_cured(cluster, *commands):
    for command in (*commands, "audit"):
        assert cluster.run(command).problems == [], command


# Pods and Services


def test_a_pod_that_is_older_than_the_label_of_its_namespace():
    with world(*BLUE, pod("web", ownerReferences=OWNER), service("web"), LABELLED) as cluster:
        assert advice_of(cluster, "describe pod web").endswith(
            "delete it, so that ReplicaSet set replaces it,"
            " and annotate Service web with juneau.loutres.me/vpc=blue"
        )

        cluster.delete(res.Pod, "web", "default")
        cluster.apply(pod("web", ownerReferences=OWNER), service("web", "blue"))
        assert_cured(cluster, "describe pod web", TO_WEB)


@pytest.mark.parametrize("cure", ["remove hostNetwork", "use a VpcEndpoint"])
def test_a_service_whose_pods_have_host_network(cure):
    with world(*BLUE, LABELLED, pod("web", spec={"hostNetwork": True}), service("web")) as cluster:
        assert advice_of(cluster, TO_WEB) == (
            "remove hostNetwork; or else set juneau.loutres.me/vpc=default on the Service,"
            " create a VpcEndpoint for it in Vpc blue, and call the VpcEndpoint's address"
        )

        if cure == "remove hostNetwork":
            cluster.delete(res.Pod, "web", "default")
            cluster.apply(pod("web"))
            assert_cured(cluster, TO_WEB)
        else:
            cluster.has_host_link = True
            cluster.apply(service("web", "default"), endpoint("web", "blue"))
            address = cluster.store.objects.get(res.VpcEndpoint, "web").status.address
            assert_cured(cluster, f"trace --from client --to {address}:80")


@pytest.mark.parametrize("cure", [pod("near", "blue", labels={"app": "web"}), service("web", "blue")])
def test_a_local_service_without_a_pod_on_the_node(cure):
    local = service("web", "blue", internalTrafficPolicy="Local")
    with world(*BLUE, pod("web", "blue", node="two"), local) as cluster:
        assert advice_of(cluster, TO_WEB) == "run one of its Pods there, or remove its internalTrafficPolicy"

        cluster.apply(cure)
        assert_cured(cluster, TO_WEB)


# Routes


TO_FAR = "trace --from client --to 10.81.0.10:80"
BY_PEERING = {"dst": "10.81.0.0/24", "via": {"type": "vpcPeering", "vpcPeering": "pair"}}


def blackhole(dst):
    return {"dst": dst, "via": {"type": "blackhole"}}


@pytest.mark.parametrize(
    ("before", "after"),
    [
        ([BY_PEERING, blackhole("10.81.0.0/25")], [BY_PEERING]),
        ([blackhole("10.81.0.0/16")], [blackhole("10.81.0.0/16"), BY_PEERING]),
    ],
    ids=["remove the route", "add a longer prefix"],
)
def test_a_blackhole_route(before, after):
    red = [*network("red", "10.81.0.0/24"), pod("far", "red", "10.81.0.10")]
    peering = [ours("VpcPeering", "pair", vpcs=["blue", "red"]), routes("red", pair="10.80.0.0/24")]
    with world(*BLUE, *red, *peering, ours("RouteTable", "blue", vpc="blue", routes=before)) as cluster:
        assert advice_of(cluster, TO_FAR).endswith("remove this route, or add one with a longer prefix")

        cluster.apply(ours("RouteTable", "blue", vpc="blue", routes=after))
        assert_cured(cluster, TO_FAR)


# DNS aliases


BROKER = [InstalledService("broker", 9)]
ALIAS = {"api.example.com": "broker"}
QUERY = "dns query api.example.com --pod client"


def with_aliases(aliases, *, enabled):
    return ours("Vpc", "blue", virtualServices={"broker": {"enabled": enabled}, "dns": {"aliases": aliases}})


@pytest.mark.parametrize("cure", [with_aliases(ALIAS, enabled=True), with_aliases({}, enabled=False)])
def test_an_alias_of_a_service_that_does_not_run(cure):
    with world(*BLUE, with_aliases(ALIAS, enabled=False), services=BROKER) as cluster:
        assert advice_of(cluster, "audit").endswith("enable it in spec.virtualServices, or remove the alias")
        assert advice_of(cluster, QUERY).startswith("enable the service, or remove the name from aliases")

        cluster.apply(cure)
        assert_cured(cluster)
        assert "does not run" not in str(cluster.run(QUERY))


@pytest.mark.parametrize("cure", ["remove the alias", "replace the zone"])
def test_an_alias_that_a_zone_hides(cure):
    zone = ours("DNSZone", "corp", vpc="blue", domain="example.com")
    with world(*BLUE, with_aliases(ALIAS, enabled=True), zone, services=BROKER) as cluster:
        assert advice_of(cluster, "audit") == (
            "remove the alias, or replace DNSZone corp with a zone whose domain does not cover this name"
        )

        if cure == "remove the alias":
            cluster.apply(with_aliases({}, enabled=True))
            assert_cured(cluster)
        else:
            cluster.delete(res.DNSZone, "corp")
            cluster.apply(ours("DNSZone", "corp", vpc="blue", domain="corp.example.com"))
            assert_cured(cluster, QUERY)


def test_an_alias_that_a_vpc_endpoint_hides():
    owner = with_aliases(ALIAS, enabled=True)
    owner["spec"] |= BLUE_SPEC
    web = pod("web"), service("web"), endpoint("web", "blue", dnsNames=["*.example.com"])
    with world(*BLUE, owner, *web, services=BROKER) as cluster:
        assert "or change spec.dnsNames of VpcEndpoint web so that" in advice_of(cluster, "audit")

        cluster.apply(endpoint("web", "blue", dnsNames=["www.example.com"]))
        assert_cured(cluster, QUERY)


# Objects that are left over


def test_a_subnet_that_is_deleted_while_it_is_in_use():
    # Only a deployment tool, such as Helm, may delete a Subnet that is in use.
    of_helm = ours("Subnet", "blue", vpc="blue", cidr="10.80.0.0/24")
    release = {"meta.helm.sh/release-name": "blue", "meta.helm.sh/release-namespace": "default"}
    of_helm["metadata"]["annotations"] = release
    with world(*BLUE, of_helm) as cluster:
        cluster.delete(res.Subnet, "blue")
        assert advice_of(cluster, "audit") == (
            "delete its users too; a deletion cannot be undone, so apply it again once it is gone"
        )

        cluster.delete(res.Pod, "client", "default")
        assert cluster.store.objects.get(res.Subnet, "blue") is None
        cluster.apply(*BLUE)
        assert_cured(cluster, "describe pod client")


def delete_as_orphan(cluster, kind, name):
    """Do what `kubectl delete --cascade=orphan` does: take the owner from the dependents, and then delete."""
    objects = cluster.store.objects
    cluster.down.add("controller")
    for owned in list(objects.owned(objects.get(kind, name).metadata.uid)):
        cluster._runner.run(cluster.store.update(owned.with_metadata(owner_references=())))
    cluster.delete(kind, name)
    cluster.down.clear()
    cluster.apply()


def delete_orphaned_claim(cluster):
    """Delete the only AllocationClaim that audit names."""
    problems = cluster.run("audit").problems
    assert all("--cascade=orphan, delete the AllocationClaim" in each["advice"] for each in problems)
    [name] = {re.search(r"AllocationClaim (\S+)", each["cause"])[1] for each in problems}
    cluster.delete(res.AllocationClaim, name)


def test_the_claim_of_an_orphaned_subnet():
    with world(*BLUE, ours("Subnet", "old", vpc="blue", cidr="10.80.1.0/24")) as cluster:
        delete_as_orphan(cluster, res.Subnet, "old")

        delete_orphaned_claim(cluster)
        assert_cured(cluster)


def test_nothing_leads_to_the_released_address_of_an_orphaned_ingress():
    provider = network("red", "10.81.0.0/24", service={"provider": {"natSourceSubnet": "red"}})
    pool = ours("Vpc", "default", endpointPool={"cidrs": ["10.70.0.0/28"]})
    web = pod("web", "red"), service("web", "red"), endpoint("web", "default", ingress=True)
    with world(*provider, pool, *web) as cluster:
        objects = cluster.store.objects
        address = objects.get(res.VpcEndpoint, "web").status.address
        delete_as_orphan(cluster, res.VpcEndpoint, "web")

        def slices_with_address():
            return [each for each in objects.all(res.EndpointSlice) if f"'{address}'" in str(each.to_json())]

        [left_over] = slices_with_address()
        for problem in cluster.run("audit").problems:
            assert "first delete the Service and the EndpointSlices that juneau created" in problem["advice"]

        cluster.delete(res.Service, "web-juneau", "default")
        cluster.delete(res.EndpointSlice, left_over.name, "default")
        delete_orphaned_claim(cluster)
        assert_cured(cluster)
        assert slices_with_address() == []


@pytest.mark.parametrize("cure", ["delete the Node", "remove the annotation"])
def test_the_wireguard_key_of_a_machine_that_is_gone(cure):
    def node(name, key):
        addresses = [{"type": "InternalIP", "address": NODES.get(name, "192.0.2.9")}]
        return core("Node", name, {"wireguard": key and f"{key * 42}E= 0"}, status={"addresses": addresses})

    with world(node("one", "A"), node("two", "B"), node("gone", "B")) as cluster:
        ask_daemon = cluster.ask
        healthy = {"mode": "optional", "port": 14790, "withoutHandshake": []}
        cluster.ask = lambda name, path: healthy if path == "encryption" else ask_daemon(name, path)
        advice = [problem["advice"] for problem in cluster.run("audit").problems]
        assert any(text.startswith("delete the Node of a machine that is gone") for text in advice)
        assert "kubectl annotate node gone juneau.loutres.me/wireguard-" in advice

        if cure == "delete the Node":
            cluster.delete(res.Node, "gone")
            assert_cured(cluster)
        else:
            cluster.apply(node("gone", ""))
            [problem] = cluster.run("audit").problems  # the Node stays, and still has no daemon
            assert problem["cause"].startswith("juneau's daemon on node gone is not ready")


# Egress addresses


@pytest.mark.parametrize(
    ("interfaces", "advice"),
    [
        ({}, "add it to the interface of a node's InternalIP"),
        ({"one": "eth0", "two": "eth0"}, "remove it from all but one"),
        ({"two": "eth1"}, "move it to eth0"),
    ],
)
def test_an_egress_address_on_the_wrong_interfaces(interfaces, advice):
    address = "192.0.2.50"
    owner = ours("Vpc", "blue", egressAddresses=[address])
    gateway = ours("NATGateway", "out", vpc="blue", egressAddress=address)
    with world(*BLUE, owner, gateway, TABLE) as cluster:
        for node, interface in interfaces.items():
            cluster.addresses[node][address] = interface
        assert advice_of(cluster, "audit").startswith(advice)

        cluster.addresses["one"].pop(address, None)
        cluster.addresses["two"][address] = "eth0"
        assert_cured(cluster)


# Webhooks of tenants


@pytest.mark.parametrize("cure", ["serve the ClusterIP", "open the port", "move the Service"])
def test_a_webhook_that_the_api_server_cannot_call(cure):
    target = {"service": {"namespace": "default", "name": "web", "port": 80}}
    hook = {"kind": "ValidatingWebhookConfiguration", "metadata": {"name": "db"}}
    hook["webhooks"] = [{"clientConfig": target}]
    provider = network("red", "10.81.0.0/24", service={"provider": {"natSourceSubnet": "red"}})
    with world(*provider, pod("web", "red"), service("web", "red")) as cluster:
        others = cluster.items
        cluster.items = lambda *words: [hook] if words[0].startswith("validating") else others(*words)
        advice = advice_of(cluster, "audit")

        if cure == "serve the ClusterIP":
            assert "create a VpcEndpoint for it in Vpc default, with serveClusterIP: true" in advice
            cluster.apply(ours("Vpc", "default", endpointPool={"cidrs": ["10.70.0.0/28"]}))
            cluster.apply(endpoint("web", "default", serveClusterIP=True))
        elif cure == "open the port":
            assert "list its targetPort in the clusterPorts of a routed Subnet" in advice
            cluster.apply(ours("Vpc", "default", routedCIDRs=["10.81.0.0/16"]))
            cluster.apply(ours("Subnet", "red", vpc="red", cidr="10.81.0.0/24", clusterPorts=[80]))
        else:
            assert "annotations juneau.loutres.me/vpc=default and juneau.loutres.me/subnet=default" in advice
            cluster.delete(res.Pod, "web", "default")
            cluster.apply(pod("web", "default"), service("web", "default"))
        assert_cured(cluster)
