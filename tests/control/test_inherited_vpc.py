"""`juneau validate` and `lab up` give a Service the Vpc of its namespace, for every rule."""

from dataclasses import replace

import pytest

from juneau.control import manifest_reader
from juneau.control.api.manifest.manifest_errors import ManifestError
from juneau.lab.manifest_validation import check, installation
from juneau.model.tenant_trust import Tenancy
from tests.manifests.manifest_text import ROUTING, namespace, ours, plain_service, subnet, vpc

NETWORK = vpc("ada", ROUTING), subnet("ada", "ada")
NAMESPACE = namespace("ada", "ada, pod-security.kubernetes.io/enforce: baseline")


def warnings(*documents, strict):
    manifests = manifest_reader.parse("---\n".join(documents))
    settings = replace(installation([], manifests), tenancy=Tenancy(strict=strict))
    return [str(each) for each in check(manifests, settings)]


@pytest.mark.parametrize("strict", [True, False])
def test_the_service_and_its_endpoint_are_valid(strict):
    cluster = vpc("default", "{endpointPool: {cidrs: [10.79.0.0/24]}}")
    spec = "{vpc: default, service: {namespace: ada, name: web}, serveClusterIP: true}"
    endpoint = ours("VpcEndpoint", "web", spec)
    assert warnings(cluster, *NETWORK, NAMESPACE, plain_service("ada"), endpoint, strict=strict) == []


def test_a_missing_subnet_is_an_error_only_with_strict_tenancy():
    assert "there is no Subnet ada" in warnings(NAMESPACE, plain_service("ada"), strict=False)[0]
    with pytest.raises(ManifestError, match="there is no Subnet ada"):
        warnings(NAMESPACE, plain_service("ada"), strict=True)
