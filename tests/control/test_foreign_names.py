"""No denial, warning or condition for a tenant names an object of another tenant.

Each object of the other tenant has "secret" in its name, except the Subnet that the tenant names itself.
"""

from __future__ import annotations

from dataclasses import replace

import pytest

from juneau.control.api.admission import Admission, Denied, tenancy, unserved_service_reasons
from juneau.control.api.cluster_settings import Installation
from juneau.control.api.graph.object_index import Objects
from juneau.control.api.graph.references import PROTECTED
from juneau.control.api.resources import Namespace
from juneau.model.tenant_trust import Tenancy
from tests.control.admission_kit import INSTALLATION, existing, parse
from tests.manifests.manifest_text import ROUTING, namespace, pod, service, subnet, vpc

ONLY = "allowedNamespaces: {matchLabels: {team: other}}"
DELETED = "metadata: {deletionTimestamp: '2020-01-01T00:00:00Z', "
COPY = "{dnsPolicy: None, dnsConfig: {nameservers: [%s]}}"
PROBE = "{containers: [{name: a, livenessProbe: {tcpSocket: {host: 10.80.2.9, port: 80}}}]}"
SLICE = """apiVersion: discovery.k8s.io/v1
kind: EndpointSlice
metadata: {name: manual, labels: {kubernetes.io/service-name: manual}}
addressType: IPv4
endpoints: [{addresses: [10.80.2.9]}]
"""
CLUSTER = (
    namespace("default", "a"),
    *(vpc("blue", ROUTING), subnet("a", "blue"), subnet("b", "blue", "10.80.1.0/24")),
    subnet("secret-shared", "blue", "10.80.2.0/24", f", {ONLY}"),
    *(vpc("secret-open", ROUTING), subnet("secret-open", "secret-open", "10.90.0.0/24")),
    *(vpc("secret-closed", f"{{{ONLY}}}"), subnet("guessed", "secret-closed", "10.91.0.0/24")),
    vpc("secret-deleted").replace("metadata: {", DELETED),
    subnet("leaving", "secret-deleted", "10.92.0.0/24"),
    pod("secret", "a", "10.80.0.10").replace("metadata: {", "metadata: {namespace: secret, "),
    SLICE,
)
CASES = {
    "missing Subnet": (pod("p", "typo"), "there is no Subnet typo (create it first, or name another: a, b)"),
    "missing Vpc": (service("s", vpc="typo"), "so it waits (create it, or name another: blue)"),
    "closed Vpc": (pod("p", "guessed"), "may not use the Vpc of Subnet guessed"),
    "deleted Vpc": (pod("p", "leaving"), "the Vpc of Subnet leaving is being deleted"),
    "copied Pod": (pod("p", "a", spec=COPY % "10.90.0.2"), "10.90.0.2 answers only in another Subnet"),
    "copied within the Vpc": (pod("p", "a", spec=COPY % "10.80.2.2"), "answers only in another Subnet"),
    "pinned address": (pod("p", "a", "10.80.0.10"), "taken by a Pod of another namespace"),
    "host of a probe": (pod("p", "a", spec=PROBE), "the kubelet cannot call addresses of Vpc blue"),
    "backend": (service("manual", vpc="blue"), "may not use the Subnet of this address"),
}


@pytest.fixture(params=[False, True], ids=["trusting", "strict"])
def installation(request: pytest.FixtureRequest) -> Installation:
    return replace(INSTALLATION, tenancy=Tenancy(strict=request.param))


@pytest.fixture(scope="module")
def objects() -> Objects:
    return existing(*CLUSTER)


@pytest.mark.parametrize(("change", "expected"), CASES.values(), ids=CASES.keys())
def test_admission(objects: Objects, installation: Installation, change: str, expected: str):
    (new,), warnings = parse(change), []
    try:
        Admission(installation)(objects, new, None, warnings)
    except Denied as error:
        warnings.append(error)
    text = "; ".join(map(str, warnings))
    assert expected in text
    assert "secret" not in text


def test_conditions_of_services_and_interfaces(objects: Objects, installation: Installation):
    """Their Events, and the CNI plugin's errors, repeat these texts."""
    (manual,) = parse(service("manual", vpc="blue"))
    found = [refusal for _, refusal in unserved_service_reasons.find_problems(objects, manual, installation)]
    home = objects.get(Namespace, "default")
    found.append(tenancy.check_subnet_access(objects, home, "guessed", installation.tenancy))
    assert [("may not use" in each.message, "secret" in each.message) for each in found] == [
        (True, False)
    ] * 2


def test_no_deletion_by_a_tenant_is_denied_with_a_list_of_users():
    assert [kind for kind in PROTECTED if kind.namespaced] == []
