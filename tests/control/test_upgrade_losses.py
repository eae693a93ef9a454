"""What stops an upgrade, and the commands that it prints."""

import json
import shlex

import pytest

from juneau.control import upgrade_losses
from juneau.control.api import resources as res
from juneau.control.api.declared_settings import settings_class
from juneau.control.api.graph.object_index import Objects
from juneau.control.store.parsing import read
from juneau.control.upgrade_losses import ACCEPTED
from juneau.model.addressing import InstalledService
from juneau.model.settings_schema import schema_of
from juneau.model.tenant_trust import Tenancy
from juneau.model.virtual_service_settings import ServerAddress, ServiceSettings
from juneau.services.built_in.dns.settings import DnsSettings
from tests.cli.simulated_cluster import core, network, ours, pod, service

STRICT = Tenancy(strict=True)
SERVICES = (InstalledService("dns", 2, settings=DnsSettings),)
BLUE = network("blue", "10.80.0.0/24")
GOLD_ONLY = {"matchLabels": {"tier": "gold"}}


def namespace(name, subnet=""):
    return core("Namespace", name, labels={f"{res.ANNOTATION}subnet": subnet} if subnet else {})


def accepting(text):
    return core("Namespace", "juneau-system", annotations={ACCEPTED: text})


def report(*items, wanted=STRICT, services=SERVICES):
    objects = Objects()
    for item in items:
        objects.put(read(res.BY_KIND[item["kind"]], item))
    losses = upgrade_losses.find_losses(objects, wanted, services)
    return upgrade_losses.describe(objects, losses, wanted) if any(losses) else ""


def selectors(text):
    """Return the selector that the printed commands give to each network."""
    commands = (shlex.split(line) for line in text.splitlines() if line.startswith("  kubectl patch"))
    return {(each[2].partition(".")[0], each[3]): json.loads(each[-1])[0]["value"] for each in commands}


def by_name(*names):
    return {
        "matchExpressions": [{"key": "kubernetes.io/metadata.name", "operator": "In", "values": [*names]}]
    }


def test_the_command_admits_the_users_and_the_labelled_namespaces_and_no_other():
    rest = namespace("a"), namespace("b"), namespace("own", "blue"), namespace("idle")
    users = pod("a/web", "blue"), pod("own/web", "blue"), pod("idle/plain"), service("b/db", "blue")
    text = report(*BLUE, *rest, *users)
    assert "Namespace a may not use Vpc blue: Pod web\n" in text
    assert "Namespace b may not use Vpc blue: Service db\n" in text
    assert selectors(text) == {("vpcs", "blue"): by_name("a", "b", "own")}

    patched = network("blue", "10.80.0.0/24", allowedNamespaces=by_name("a", "b", "own"))
    assert report(*patched, *rest, *users) == ""


def test_more_namespaces_than_a_selector_can_name_get_a_label():
    users = [each for n in range(101) for each in (namespace(f"n{n}"), pod(f"n{n}/web", "blue"))]
    text = report(*BLUE, *users)
    label = "vpcs.upgrade.juneau.loutres.me/blue"
    assert f" n98 n99 {label}=allowed\n" in text
    assert selectors(text) == {("vpcs", "blue"): {"matchLabels": {label: "allowed"}}}


@pytest.mark.parametrize(
    "items",
    [
        (namespace("a", "Revoked"), pod("a/web", "blue")),
        (namespace("a"), pod("a/web", "blue", status={"phase": "Succeeded"})),
        (namespace("a"), pod("a/web", "blue", deletionTimestamp="2026-01-01T00:00:00Z")),
        (namespace("a", "blue"), pod("a/older-than-the-label"), service("a/older-than-the-label")),
        (namespace("a"), pod("a/web", "blue"), accepting("vpc/x, namespace/a")),
    ],
)
def test_what_loses_nothing_or_is_meant_to_does_not_stop_the_upgrade(items):
    assert report(*BLUE, *items) == ""


def test_a_pod_that_a_selector_excludes_is_disconnected_already():
    closed = ours("Subnet", "blue", vpc="blue", cidr="10.80.0.0/24", allowedNamespaces=GOLD_ONLY)
    assert report(ours("Vpc", "blue"), closed, namespace("a"), pod("a/web", "blue")) == ""


@pytest.mark.parametrize(
    "items",
    [
        (service("a/api", notes={"shared-service": "true"}),),
        (service("a/api"), ours("VpcEndpoint", "api", vpc="blue", service={"namespace": "a", "name": "api"})),
    ],
    ids=["shared", "behind an endpoint"],
)
def test_a_service_that_is_older_than_its_namespaces_label_stops_the_upgrade_if_vpcs_call_it(items):
    text = report(*BLUE, namespace("a", "blue"), *items)
    assert "Namespace a may not use Vpc default: Service api\n" in text
    assert selectors(text) == {}  # admission refuses one in Vpc default

    assert report(*BLUE, namespace("a"), *items) == ""
    assert report(*BLUE, namespace("a", "blue"), *items, accepting("namespace/a")) == ""


def test_the_printed_servers_are_exactly_those_in_use():
    def dns(*upstreams):
        return {"dns": {"upstreams": [*upstreams]}}

    items = (
        ours("Vpc", "blue", virtualServices=dns("192.0.2.1", "192.0.2.2:5353")),
        ours("Subnet", "one", vpc="blue", cidr="10.80.0.0/24"),
        ours("Subnet", "two", vpc="blue", cidr="10.80.1.0/24", virtualServices=dns("192.0.2.3")),
        ours("NATGateway", "out", vpc="blue", allowedPrivateCIDRs=["10.1.0.0/24"]),
        ours("Vpc", "off", virtualServices={"dns": {"enabled": False, "upstreams": ["192.0.2.9"]}}),
    )
    text = report(*items, wanted=Tenancy(True, ("192.0.2.1",)))
    assert "192.0.2.3:53: spec.virtualServices.dns.upstreams.0 of Subnet two" in text
    assert "Subnet one" not in text
    [[_, value]] = (shlex.split(line) for line in text.splitlines() if "--set-json" in line)
    servers = json.loads(value.removeprefix("tenancy.allowedServers="))
    assert servers == ["192.0.2.1", "192.0.2.2:5353", "192.0.2.3:53", "10.1.0.0/24"]

    assert report(*items, wanted=Tenancy(True, tuple(servers))) == ""
    assert report(*items, accepting("vpc/blue")) == ""


def test_a_server_in_the_settings_of_a_declared_service_stops_the_upgrade():
    class Mail(ServiceSettings):
        relay: ServerAddress = ""

    vpc = ours("Vpc", "blue", virtualServices={"mail": {"relay": "smtp.example:25"}})
    services = [InstalledService("mail", settings=settings_class(schema_of(Mail), True))]
    text = report(vpc, services=services)
    assert "smtp.example:25: spec.virtualServices.mail.relay of Vpc blue" in text
    assert """'tenancy.allowedServers=["smtp.example:25"]'""" in text
    assert report(vpc, wanted=Tenancy(True, ("smtp.example:25",)), services=services) == ""
