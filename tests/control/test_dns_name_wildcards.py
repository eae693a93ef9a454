"""Wildcards in the `dnsNames` of a VpcEndpoint: which ones are valid, and what a rollback needs."""

import re

import pytest
from hypothesis import given
from hypothesis import strategies as st
from pydantic import TypeAdapter, ValidationError

from juneau.control.api.resources import AllocationClaim, VpcEndpoint
from juneau.control.api.resources.meta import DnsNameOrWildcard
from tests.manifests.manifest_text import endpoint, vpc

NAME = TypeAdapter(DnsNameOrWildcard)
PATTERN = re.compile(NAME.json_schema()["pattern"])


@pytest.mark.parametrize(
    "name", ["*", "*.", "*a.com", "a.*.com", "*.*.com", "*.Example.com", "*.com.", "*." + "a." * 125 + "bc"]
)
def test_the_error_shows_how_to_write_a_wildcard(name):
    with pytest.raises(ValidationError, match=r"is not a wildcard such as \*\.example\.com"):
        NAME.validate_python(name)


@given(st.lists(st.sampled_from(["*.", "*", ".", "a.", "a", "-", "B"]), max_size=5).map("".join))
def test_an_api_server_stores_only_what_the_model_reads(name):
    if PATTERN.search(name):
        assert NAME.validate_python(name) == name
    else:
        with pytest.raises(ValidationError):
            NAME.validate_python(name)


async def test_the_claim_of_an_endpoint_with_a_wildcard_has_no_uid_and_is_deleted_with_it(cluster):
    """With a uid, release 0.5.0 would free the address after a rollback."""

    async def uid_in_claim(name):
        await cluster.apply(endpoint("e", "blue").replace("vpc: blue", f"vpc: blue, dnsNames: ['{name}']"))
        status = cluster.get(VpcEndpoint, "e").status
        assert status.address == "10.80.255.2"
        return cluster.get(AllocationClaim, status.allocation_claim).spec.resource_ref.uid

    await cluster.apply(vpc("blue", "{endpointPool: {cidrs: [10.80.255.0/28]}}"))
    assert await uid_in_claim("*.example.com") == ""
    assert await uid_in_claim("example.com") == cluster.get(VpcEndpoint, "e").metadata.uid
    assert await uid_in_claim("*.example.com") == ""

    claim = cluster.get(VpcEndpoint, "e").status.allocation_claim
    await cluster.delete(VpcEndpoint, "e")
    assert cluster.objects.get(AllocationClaim, claim) is None
