"""Each list that grants access is emptied in each way, with each client. None then allows more."""

import json
from functools import reduce
from importlib.metadata import entry_points
from typing import NamedTuple

import pytest
import yaml

from juneau.control import manifest_reader
from juneau.control.api import resources as res
from juneau.control.api.discovery import crds
from juneau.control.api.manifest.manifest_errors import ManifestError
from juneau.control.apply import apply as apply_as_juneau
from juneau.control.store.interface import StoreError
from juneau.model.addressing import InstalledService
from tests.control.kubernetes_cluster import KubernetesCluster
from tests.control.tenant_operator import Operator
from tests.docs.doc_blocks import ROOT
from tests.manifests.manifest_text import ours, vpc

REFERENCE = (ROOT / "docs/reference/resources.md").read_text()
SERVICES = [
    InstalledService(each.name, offset, settings=each.load().settings_class)
    for offset, each in enumerate(entry_points(group="juneau.services"), 2)
    if each.module.startswith("juneau.")
]
EMPTY = {"list": [], "string": "", "null": None}
CONSUMERS = f"{res.ANNOTATION}shared-service-allowed-consumer-vpcs"


class Row(NamedTuple):
    kind: str
    field: str
    value: object
    """A value that allows something."""
    is_open_if_absent: bool = True

    @property
    def path(self):
        is_annotation = self.field == CONSUMERS
        return ["metadata", "annotations", CONSUMERS] if is_annotation else ["spec", *self.field.split(".")]


OF_NETWORKS = [
    ("allowedNamespaces", {"matchLabels": {"team": "a"}}),
    ("allowedNamespaces.matchLabels", {"team": "a"}),
    ("allowedNamespaces.matchExpressions", [{"key": "team", "operator": "Exists"}]),
    ("virtualServices.dns.allow", ["a.example"]),
    ("virtualServices.dns.upstreams", ["198.51.100.1"]),
]
ROWS = [
    *(Row(kind, *each) for kind in ("Vpc", "Subnet") for each in OF_NETWORKS),
    Row("Vpc", "virtualServices.proxy.allow", ["a.example"], is_open_if_absent=False),
    Row("Subnet", "virtualServices.proxy.allow", ["a.example"]),  # without it, the list of the Vpc applies
    Row("NATGateway", "allowedDomains", ["a.example"]),
    Row("NATGateway", "allowedPrivateCIDRs", ["192.168.7.0/24"], is_open_if_absent=False),
    Row("TransitGatewayAttachment", "propagations", ["hub"]),
    Row("Service", CONSUMERS, "bank"),
]
OTHER_LISTS = {
    # Each entry adds an address, a port or a route. Without the list there is none.
    *("egressAddresses", "routedCIDRs", "endpointPool.cidrs", "clusterPorts", "routes", "dnsNames"),
    *("services", "identityServices"),
    # These grant nothing.
    *("vpcs", "sources", "virtualServices.dns.forward", "virtualServices.ntp.upstreams"),
    "virtualServices.proxy.deny",
}
CHART_LISTS = {
    "tenant": {
        # Each value, and a text that the manifests have only if the list is set, or restricts.
        "egress.allowedDomains": "allowedDomains: []",
        "natGatewaySpec.allowedDomains": "allowedDomains: []",
        "vpcSpec.virtualServices.dns.allow": "allow: []",
        "vpcSpec.virtualServices.dns.upstreams": "upstreams: []",
        "vpcSpec.virtualServices.shop.allowedItems": "allowedItems: []",
        "subnetSpec.virtualServices.proxy.allow": "allow: []",
        "subnetSpec.allowedNamespaces.matchExpressions": "matchExpressions: []",
        # Emptied, these must render what the chart renders by default, which grants nothing.
        **dict.fromkeys(("users", "groups", "otherNamespaces", "routes", "routed.ports")),
        "egress.allowedPrivateCIDRs": None,
    },
    "chart": {"tenancy.allowedServers": 'allowed-servers: ""'},
}


def lists_in(schema, path=""):
    """Yield the dotted path of each list in a JSON schema, except for lists inside lists."""
    if schema.get("type") == "array" or schema.get("$ref", "").endswith("/names"):
        yield path[1:]
    for name, field in schema.get("properties", {}).items():
        yield from lists_in(field, f"{path}.{name}")


def test_each_list_has_been_judged():
    """A new list needs a row, unless it allows nothing when it is missing."""
    written_by_users = [kind for kind in crds.CUSTOM_KINDS if f"## {kind.__name__}\n" in REFERENCE]
    found = {each for kind in written_by_users for each in lists_in(crds.schema(kind)["properties"]["spec"])}
    for service in SERVICES:
        found |= set(lists_in(crds.settings_schema(service.settings), f".virtualServices.{service.name}"))
    assert found - {row.field for row in ROWS} == OTHER_LISTS

    values = json.loads((ROOT / "deploy/tenant/values.schema.json").read_text())
    assert set(lists_in(values)) - CHART_LISTS["tenant"].keys() == {"limitRange"}


def nested(path, value):
    return reduce(lambda inner, key: {key: inner}, reversed(path), value)


def manifest(row, name, number, value):
    found = nested(row.path, value)
    spec = found.setdefault("spec", {})
    metadata = found.setdefault("metadata", {})
    metadata["name"] = name
    if row.kind == "Service":
        metadata["annotations"][f"{res.ANNOTATION}shared-service"] = "true"
        spec |= {"clusterIP": "None", "ports": [{"port": 80}]}
    elif row.kind == "Subnet":
        spec |= {"vpc": "home", "cidr": f"10.80.{number}.0/24"}
    elif row.kind == "NATGateway":
        spec |= {"vpc": "home"}
    elif row.kind == "TransitGatewayAttachment":
        spec |= {"vpc": f"spoke-{number}", "transitGateway": "hub"}
    return found | {"apiVersion": res.BY_KIND[row.kind].model_fields["api_version"].default, "kind": row.kind}


def is_open(row, stored):
    if row.kind == "Service":
        return stored.shared and not stored.allowed_consumers
    spec = stored.to_json().get("spec", {})
    if row.field.startswith("allowedNamespaces"):
        return not any(spec.get("allowedNamespaces", {}).values())
    value = reduce(lambda outer, key: (outer or {}).get(key), row.path[1:], spec)
    return value is None and row.is_open_if_absent


async def apply(client, cluster, operator, folder, manifests):
    """Apply the manifests, of which the client may refuse any, and return what it prints."""
    if client == "juneau":
        for each in manifests:
            try:
                [read] = manifest_reader.parse(yaml.safe_dump(each))
                await apply_as_juneau(cluster.store, read.resource)
            except (ManifestError, StoreError):
                continue
        return ""
    (folder / "templates").mkdir(exist_ok=True)
    (folder / "Chart.yaml").write_text("{apiVersion: v2, name: lists, version: 1.0.0}")
    (folder / "templates/all.yaml").write_text(yaml.safe_dump_all(manifests))
    command = {
        "kubectl": f"kubectl apply -f {folder}/templates",
        "kubectl on the server": f"kubectl apply --server-side -f {folder}/templates",
    }.get(client, f"helm upgrade --install ada {folder} --disable-openapi-validation")
    return await operator.run(f"{command} || true")


@pytest.mark.api
@pytest.mark.parametrize("is_update", [False, True], ids=["new", "update"])
@pytest.mark.parametrize("client", ["juneau", "kubectl", "kubectl on the server", "helm 3", "helm 4"])
async def test_an_emptied_list_allows_nothing_or_is_refused(installed, tmp_path, client, is_update):
    operator = Operator(installed.plane.admin, 3 if client == "helm 3" else 4)
    cases = [(row, way) for row in ROWS for way in EMPTY if (row.kind, way) != ("Service", "list")]
    cases = {f"{way}-{number}": (row, way, number) for number, (row, way) in enumerate(cases)}

    async def stored(name):
        try:
            return await cluster.store.get(res.BY_KIND[cases[name][0].kind], name, namespace(name))
        except StoreError:
            return None

    def namespace(name):
        return "default" if cases[name][0].kind == "Service" else ""

    async with KubernetesCluster(installed, services=SERVICES) as cluster:
        await cluster.start()
        spokes = (vpc(f"spoke-{n}") for row, _, n in cases.values() if row.field == "propagations")
        await cluster.apply(vpc("home"), ours("TransitGateway", "hub", "{}"), *spokes)
        if is_update:
            full = [manifest(row, name, n, row.value) for name, (row, _, n) in cases.items()]
            said = await apply(client, cluster, operator, tmp_path, full)
            assert [name for name in cases if await stored(name) is None] == [], said

        emptied = [manifest(row, name, n, EMPTY[way]) for name, (row, way, n) in cases.items()]
        said = await apply(client, cluster, operator, tmp_path, emptied)
        after = {name: await stored(name) for name in cases}
        await cluster.stop()

    opened = {name for name, (row, *_) in cases.items() if after[name] and is_open(row, after[name])}
    if client == "helm 3" and is_update:  # it sends the same patch for a null as for a removed key
        assert "allowedDomains is removed" in said
        opened = {name for name in opened if cases[name][1] != "null"}
    assert [f"{cases[name][0].field}: {name}" for name in opened] == [], said

    # The refusals have not kept the client from applying the valid ones, of the first kind to the last.
    for name, (row, way, _) in cases.items():
        if way == "list" and row.field in ("allowedDomains", "propagations", "virtualServices.dns.allow"):
            assert reduce(dict.get, row.path, after[name].to_json()) == [], said
        elif way == "string" and row.kind == "Service":
            assert after[name].lists_no_consumer


@pytest.mark.api
@pytest.mark.parametrize("helm_version", [3, 4])
@pytest.mark.parametrize("chart", CHART_LISTS)
async def test_an_emptied_value_of_a_chart_allows_nothing_or_is_refused(tmp_path, chart, helm_version):
    operator = Operator(tmp_path / "no-cluster", helm_version)
    base = {"tenant": "egress.enabled=true", "chart": "tenancy.strict=true"}[chart]
    command = f"helm template t deploy/{chart} -n juneau-system --kube-version=1.35.0 --set {base}"
    by_default = await operator.run(command)

    for field, closed in CHART_LISTS[chart].items():
        for way, value in EMPTY.items():
            (tmp_path / "values.yaml").write_text(yaml.safe_dump(nested(field.split("."), value)))
            said = await operator.run(f"{command} -f {tmp_path}/values.yaml || true")
            if said.startswith("Error:"):
                assert field.split(".")[1 if "." in field else 0] in said
            elif closed:
                # Admission refuses a string in place of a list.
                assert closed in said or (way == "string" and closed.replace("[]", '""') in said), (
                    field,
                    way,
                )
            else:
                assert said == by_default, (field, way)
