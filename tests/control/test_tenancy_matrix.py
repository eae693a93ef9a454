"""The table of docs/reference/tenancy.md: each kind of access to a Vpc, under each tenancy setting, also
without webhooks.
"""

from __future__ import annotations

import re
from contextlib import AsyncExitStack
from ipaddress import IPv4Address

import pytest
import pytest_asyncio

from juneau.control.api.resources import BY_KIND, NetworkInterface, Pod, Service
from juneau.control.store.interface import Refused
from juneau.model.tenant_trust import Tenancy
from juneau.model.virtual_service_settings import ServerNotAllowed
from juneau.services.built_in.syslog.service import SyslogService
from juneau.services.built_in.syslog.settings import SyslogSettings
from juneau.services.per_subnet_settings import SettingsReader
from juneau.worker.members import claim_of
from tests.control.cluster import SERVICES, Cluster
from tests.control.strict_tenancy import ROOT, WEBHOOKS_AFFINITY, J, with_policy
from tests.manifests.manifest_text import subnet, vpc
from tests.stand_ins import node_view

pytestmark = pytest.mark.asyncio(loop_scope="module")

ROWS = re.search(r"<!-- matrix -->\n.*\n.*\n((?:\|.*\n)*)", (ROOT / "docs/reference/tenancy.md").read_text())[
    1
]
SETTINGS = ("default", "selectors", "strict")
TABLE = {
    cells[0]: dict(zip(SETTINGS, cells[1:], strict=True))
    for cells in (row.strip("| ").split(" | ") for row in ROWS.splitlines())
}
ROUTING = "service: {consume: true}"


def only(namespace):
    return f", allowedNamespaces: {{matchLabels: {{kubernetes.io/metadata.name: {namespace}}}}}"


class Tenant:
    """Writes objects as the webhooks would complete them, and finds out what they have achieved."""

    def __init__(self, cluster, setting):
        self.cluster, self.setting, self.home, self.made = cluster, setting, f"red-{setting}", []

    async def write(self, kind, name, place="", labels=None, annotations=None, **fields):
        annotations = {J + key: value for key, value in (annotations or {}).items()}
        metadata = {
            "name": name,
            "namespace": place or self.home,
            "labels": labels or {},
            "annotations": annotations,
        }
        found = BY_KIND[kind].model_validate({"metadata": metadata, **fields})
        await self.cluster.apply(found)
        self.made += [found] if kind != "Namespace" else []

    async def clean(self):
        while self.made:
            found = self.made.pop()
            await self.cluster.delete(type(found), found.name, found.namespace)

    @property
    def view(self):
        return node_view.view(self.cluster.objects, tenancy=self.cluster.installation.tenancy)

    async def pod(self, place="", spec=None, **annotations):
        spec = {"affinity": WEBHOOKS_AFFINITY} | (spec or {})
        await self.write("Pod", "p", place, annotations=annotations, spec=spec)
        if annotations.get("subnet", "default") == "default":
            return self.cluster.get(Pod, "p", self.home).subnet == "default"
        interface = self.cluster.get(NetworkInterface, "p.eth0", place or self.home)
        assert interface.status.address or interface.status.condition("Ready").reason == "NamespaceNotAllowed"
        return bool(interface.status.address)

    async def service(self, owner, wanted="", labels=None, **annotations):
        labels = {"service.kubernetes.io/service-proxy-name": "juneau"} | (labels or {})
        await self.write(
            "Service", "s", "", labels, {"vpc": owner, **annotations}, spec={"clusterIP": "None"}
        )
        if owner == "default":
            return self.cluster.get(Service, "s", self.home).vpc == owner
        found = self.view.services.get((self.home, "s"))
        assert found or self.cluster.get(Service, "s", self.home).problem.reason == "NamespaceNotAllowed"
        return found is not None and found.vpc == (wanted or owner)

    async def slice(self):
        assert await self.service("red")
        endpoints = [{"addresses": [address]} for address in ("10.80.0.9", "10.80.1.9")]
        labels = {"kubernetes.io/service-name": "s"}
        await self.write("EndpointSlice", "s-1", "", labels, addressType="IPv4", endpoints=endpoints)
        own, *second = (each.ip for each in self.view.slices[self.home, "s-1"].addresses)
        assert own == IPv4Address("10.80.0.9")
        assert second or self.cluster.get(Service, "s", self.home).problem.reason == "AddressNotAllowed"
        return bool(second)

    async def namespace(self):
        name = f"new-{self.setting}-{int(self.cluster.admits)}"
        await self.write("Namespace", name, labels={J + "subnet": "blue"})
        return await self.pod(name, subnet="blue")

    async def sink(self):
        syslog = {"enabled": True, "sink": "tcp://192.0.2.7:22"}
        await self.write("Vpc", "logs", spec={"virtualServices": {"syslog": syslog}})
        await self.write("Subnet", "logs", spec={"vpc": "logs", "cidr": "10.80.0.0/24"})
        view = self.view
        try:
            runs = SettingsReader("syslog", SyslogSettings, lambda: view).is_enabled(view.subnets["logs"])
        except ServerNotAllowed:
            runs = False
        assert runs == (view.subnets["logs"].address_of("syslog") is not None), "controller and node agree"
        assert runs or self.cluster.state(BY_KIND["Subnet"], "logs").reason == "ServerNotAllowed"
        return runs


FIELD = "spec.allowedNamespaces"
BLUE, SECOND = ("Vpc blue", FIELD), ("Vpc red", f"{FIELD} of Subnet second")
OUT = ("Vpc default", "tenancy.strict")
ENTRANCES = {
    "a Pod in the tenant's own Subnet": (lambda t: t.pod(subnet="red"), ()),
    "a Pod in another Vpc": (lambda t: t.pod(subnet="blue"), BLUE),
    "a Pod with a fixed address in another Vpc": (lambda t: t.pod(subnet="blue", address="10.80.0.20"), BLUE),
    "a Pod in another Vpc, from a namespace without the label": (
        lambda t: t.pod("default", subnet="blue"),
        BLUE,
    ),
    "a Pod in the second Subnet": (lambda t: t.pod(subnet="second"), SECOND),
    "a Pod in Subnet `default`": (lambda t: t.pod(subnet="default"), OUT),
    "a Pod with `hostNetwork`": (lambda t: t.pod(spec={"hostNetwork": True}), OUT),
    "a Service in the tenant's own Vpc": (lambda t: t.service("red"), ()),
    "a Service in another Vpc": (lambda t: t.service("blue"), BLUE),
    "a shared Service in another Vpc": (lambda t: t.service("blue", **{"shared-service": "true"}), BLUE),
    "a Service in Vpc `default`": (lambda t: t.service("default"), OUT),
    "a Service whose label `juneau.loutres.me/in-vpc` names another Vpc": (
        lambda t: t.service("red", "blue", {J + "in-vpc": "blue"}),
        (),
    ),
    "an EndpointSlice with an address of the second Subnet": (Tenant.slice, ()),
    "a new namespace whose label names a Subnet of another Vpc": (Tenant.namespace, BLUE),
    "a Vpc whose syslog sink is not on the operator's list": (Tenant.sink, ("192.0.2.7", "allowedServers")),
}


@pytest_asyncio.fixture(
    scope="module",
    loop_scope="module",
    params=[
        pytest.param((store, setting), id=f"{store}-{setting}", marks=marks)
        for store, marks in (("embedded", ()), ("kubernetes", pytest.mark.api))
        for setting in SETTINGS
    ],
)
async def tenant(request):
    store, setting = request.param
    options = {"services": (SERVICES[0], claim_of(SyslogService())), "tenancy": Tenancy(setting == "strict")}
    async with AsyncExitStack() as stack:
        if store == "embedded":
            cluster = Cluster(**options)
        else:
            from tests.control.kubernetes_cluster import KubernetesCluster

            installed = request.getfixturevalue("installed")
            cluster = await stack.enter_async_context(KubernetesCluster(installed, **options))
        await cluster.start()
        stack.push_async_callback(cluster.stop)
        made = Tenant(cluster, setting)
        made.has_policy = store == "kubernetes"
        selects = only if setting == "selectors" else lambda namespace: ""
        await cluster.apply(
            *(
                vpc("red", f"{{{ROUTING}{selects(made.home)}}}"),
                vpc("blue", f"{{{ROUTING}{selects('blue')}}}"),
            ),
            *(subnet("red", "red"), subnet("blue", "blue")),
            subnet("second", "red", "10.80.1.0/24", only("admins") if setting != "default" else ""),
        )
        await made.write("Namespace", made.home, labels={J + "subnet": "red"})
        if made.has_policy and setting == "strict":
            await with_policy(installed, stack)
        yield made


async def test_each_row_has_its_test():
    assert list(TABLE) == list(ENTRANCES)


@pytest.mark.parametrize("entrance", ENTRANCES)
async def test_with_webhooks(tenant, entrance):
    enter, named = ENTRANCES[entrance]
    try:
        result, message = "works" if await enter(tenant) else "no effect", ""
    except Refused as error:
        result, message = "refused", str(error)
    finally:
        await tenant.clean()
    assert result == TABLE[entrance][tenant.setting], message
    if message:
        assert [each for each in named if each not in message] == []
        assert "sink" in entrance or re.search(r"Namespace \S+ may not use", message)


@pytest.mark.parametrize("entrance", ENTRANCES)
async def test_without_webhooks(tenant, entrance):
    """Only an API server has the policy that guards the cluster network; a lab always has admission."""
    enter, named = ENTRANCES[entrance]
    tenant.cluster.admits = named == OUT and not tenant.has_policy
    try:
        works = await enter(tenant)
    except Refused:
        works = False
        assert named == OUT
    finally:
        tenant.cluster.admits = True
        await tenant.clean()
    assert works == (TABLE[entrance][tenant.setting] == "works")
