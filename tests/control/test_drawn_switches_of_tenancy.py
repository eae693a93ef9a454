"""Whatever the check before strict tenancy passes still works after the switch, in drawn clusters.

The test does not repeat the rules. It runs the controllers and builds a node's view, first without strict
tenancy and then with it, and compares what they serve.
"""

import asyncio
import json
import shlex
from contextlib import suppress
from dataclasses import replace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from juneau.control import upgrade_losses
from juneau.control.api import resources as res
from juneau.control.store.parsing import read
from juneau.model import policy
from juneau.model.addressing import InstalledService
from juneau.model.cluster import EndpointSlice, Service
from juneau.model.tenant_trust import Tenancy
from juneau.model.virtual_service_settings import InvalidSettings
from juneau.node.features.nat_gateway_allowlists import Gateway
from juneau.node.sync import revocation
from juneau.services.built_in.dns.settings import DnsSettings
from juneau.services.per_subnet_settings import SettingsReader
from tests.cli.simulated_cluster import core, ours, pod, service
from tests.control.cluster import Cluster
from tests.harness.example_counts import scaled
from tests.stand_ins import node_view

SERVICES = (InstalledService("dns", 2, settings=DnsSettings),)
VPCS = ("red", "blue")
SUBNETS = {"red": ("red", 0), "red-db": ("red", 1), "blue": ("blue", 0)}
"""The Vpc of each Subnet, and the third byte of its CIDR."""
NAMESPACES = ("a", "b", "c")

SELECTORS = st.sampled_from([{}, {}, {}, {"allowedNamespaces": {"matchLabels": {"tier": "gold"}}}])


def dns_settings(server):
    """Each object names a server of its own, so that allowing one does not hide the loss of another."""
    return st.sampled_from(
        [{}, {"enabled": True}, {"upstreams": [server]}, {"upstreams": [f"{server}:5353"]}]
    )


@st.composite
def clusters(draw):
    """Draw objects in any combination, because labels and selectors may have changed after admission."""
    items = []
    for number, name in enumerate(VPCS, 1):
        dns = {"enabled": draw(st.booleans())} | draw(dns_settings(f"192.0.2.{number}"))
        spec = {
            "service": {"consume": True, "provider": {"natSourceSubnet": name}},
            "endpointPool": {"cidrs": ["10.80.255.0/28"]},
            "virtualServices": {"dns": dns},
        }
        private = draw(st.sampled_from([[], ["192.168.7.0/24"]]))
        items.append(ours("Vpc", name, **spec, **draw(SELECTORS)))
        items.append(ours("NATGateway", name, vpc=name, allowedPrivateCIDRs=private))
    for number, (name, (vpc, third_byte)) in enumerate(SUBNETS.items(), 1):
        dns = draw(dns_settings(f"198.51.100.{number}"))
        spec = {"vpc": vpc, "cidr": f"10.80.{third_byte}.0/24", "virtualServices": {"dns": dns}}
        items.append(ours("Subnet", name, **spec, **draw(SELECTORS)))

    for number, name in enumerate(NAMESPACES):
        label = draw(st.sampled_from([*SUBNETS, "", "default", "Revoked", "missing"]))
        labels = {"tier": draw(st.sampled_from(["gold", "iron"]))}
        if label:
            labels[f"{res.ANNOTATION}subnet"] = label
        items.append(core("Namespace", name, labels=labels))
        items.append(pod(f"{name}/web", draw(st.sampled_from(["", *SUBNETS]))))

        shared = {"shared-service": draw(st.sampled_from(["", "true"]))}
        vpc = draw(st.sampled_from(["", *VPCS]))
        items.append(service(f"{name}/api", vpc, f"10.96.0.{80 + number}", shared, selector={}))
        backends = {"addressType": "IPv4", "endpoints": [{"addresses": [f"10.80.{n}.9"]} for n in (0, 1)]}
        backends_of = core("EndpointSlice", f"{name}/api", labels={res.SERVICE_NAME_LABEL: "api"})
        items.append(backends_of | backends | {"apiVersion": "discovery.k8s.io/v1"})
        if draw(st.booleans()):
            target = {"namespace": name, "name": "api"}
            items.append(ours("VpcEndpoint", name, vpc=draw(st.sampled_from(VPCS)), service=target))
    return [read(res.BY_KIND[item["kind"]], item) for item in items]


def working(cluster):
    """Return what the controllers report as working, and what a node serves."""
    objects, tenancy = cluster.objects, cluster.installation.tenancy
    found = set()
    for kind in (res.Vpc, res.Subnet, res.NATGateway, res.VpcEndpoint):
        for each in objects.all(kind):
            found |= {(str(each), c.type) for c in each.status.conditions if c.status == "True"}
    for each in objects.all(res.NetworkInterface):
        if not revocation.find_refusal(objects, each.namespace, each.spec.subnet, tenancy):
            found.add((str(each), "connected"))

    view = node_view.view(objects, "one", tenancy=tenancy)
    dns = SettingsReader("dns", DnsSettings, lambda: view)
    for subnet in view.subnets.values():
        with suppress(InvalidSettings):
            found.add((subnet.name, "DNS is enabled", dns.is_enabled(subnet)))
    for gateway in view.all(Gateway).values():
        found |= {(gateway.name, cidr) for cidr in gateway.private}
    for each in view.all(Service).values():
        callers = {vpc.name for vpc in policy.callers_of(each, view.vpcs)}
        if each.vpc == "default":
            callers.discard("default")  # kube-proxy serves those
        found |= {(each.namespace, each.name, caller) for caller in callers}
    for each in view.all(EndpointSlice).values():
        found |= {(each.namespace, each.service, backend.ip) for backend in each.addresses}
    return found


async def follow_the_advice(cluster, wanted):
    """Run the commands that the check prints, and return the tenancy with the servers that it prints."""
    losses = upgrade_losses.find_losses(cluster.objects, wanted, SERVICES)
    for line in upgrade_losses.describe(cluster.objects, losses, wanted).splitlines():
        if line.startswith("  kubectl patch"):
            words = shlex.split(line)
            [operation] = json.loads(words[-1])
            vpc = cluster.get(res.Vpc, words[3]).to_json()
            vpc["spec"]["allowedNamespaces"] = operation["value"]
            await cluster.apply(read(res.Vpc, vpc))
        elif line.startswith("  --set-json"):
            servers = json.loads(shlex.split(line)[1].removeprefix("tenancy.allowedServers="))
            wanted = replace(wanted, servers=tuple(servers))
    return wanted


async def switch(resources):
    cluster = Cluster(SERVICES)
    cluster.admits = False
    await cluster.start()
    try:
        provider = ours("Vpc", "default", service={"provider": {"natSourceSubnet": "default"}})
        await cluster.apply(read(res.Vpc, provider), *resources)

        # No command keeps a Service of the cluster network, so the operator gives it up.
        wanted = Tenancy(strict=True)
        for loss in upgrade_losses.find_losses(cluster.objects, wanted, SERVICES).access:
            if loss.vpc == "default":
                await cluster.delete(res.Service, loss.user.name, loss.user.namespace)
        before = working(cluster)
        wanted = await follow_the_advice(cluster, wanted)
        assert not any(upgrade_losses.find_losses(cluster.objects, wanted, SERVICES))

        await cluster.stop()
        cluster.installation = replace(cluster.installation, tenancy=wanted)
        await cluster.start()
        await cluster.settled()
        assert before - working(cluster) == set()
    finally:
        assert await cluster.stop() is None


@pytest.mark.slow
@settings(max_examples=scaled(60), deadline=None)
@given(clusters())
def test_what_the_check_passes_still_works_with_strict_tenancy(resources):
    asyncio.run(switch(resources))
