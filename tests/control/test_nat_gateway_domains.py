"""`allowedDomains` of a NATGateway: admission, its id, and what earlier releases have stored for it."""

import pytest

from juneau.control.api.admission.nat_gateways import warn_of_differing_allowlists
from juneau.control.api.resources import AllocationClaim, NATGateway, ObjectMeta
from juneau.control.ipam_audit import audit
from tests.control.cluster import Cluster, parse
from tests.manifests.manifest_text import ours, vpc


def gateway(domains=None, name="out"):
    return ours(
        "NATGateway",
        name,
        f"{{vpc: blue, allowedDomains: {domains}}}" if domains is not None else "{vpc: blue}",
    )


def ids(cluster):
    status = cluster.get(NATGateway, "out").status
    return bool(status.table_id), bool(status.domain_table_id)


def claims(cluster):
    return {
        each.name: each.spec for each in cluster.objects.all(AllocationClaim) if "natgateway" in each.name
    }


@pytest.mark.parametrize(
    "text", ["", "a.org:0", "a.org:", "192.0.2.1", "a.*.org", "bücher.de", "https://a.org"]
)
def test_a_wrong_domain_is_refused(text):
    with pytest.raises(Exception, match=r"allowedDomains.*allowed example\.com"):
        parse(gateway([text]))


async def test_the_id_moves_between_its_two_fields_and_no_claim_is_left(cluster: Cluster):
    await cluster.apply(vpc("blue"))
    for domains in (["a.org"], None, [], ["a.org:22"]):
        await cluster.apply(gateway(domains))
        assert ids(cluster) == (domains is None, domains is not None)
        assert (cluster.state(NATGateway, "out").status, audit(cluster.objects)) == ("True", [])
    await cluster.delete(NATGateway, "out")
    assert not claims(cluster)


async def test_a_vpc_with_its_own_upstreams_causes_a_warning():
    cluster = Cluster()
    cluster.admits = False  # its DNS service has no settings
    await cluster.write(vpc("blue", "{virtualServices: {dns: {upstreams: [192.0.2.53]}}}"))
    cluster.admits = True
    [warning] = cluster.warn(cluster.objects, *parse(gateway(["a.org"])), None)
    assert "only the node's nameservers" in warning.message
    assert not cluster.warn(cluster.objects, *parse(gateway()), None)


@pytest.mark.parametrize(
    ("dns", "domains", "expected"),
    [
        ("allow: [A.test.]", ["a.test:22"], []),
        ("allow: ['*.a.test', x.b.test]", ["x.a.test", "*.b.test"], []),
        ("allow: [a.test]", None, []),
        ("allow: [], allowFromGateways: true", ["a.test"], []),
        ("allow: [a.test]", ["*.a.test"], ["lacks *.a.test", "has a.test"]),
    ],
)
async def test_two_lists_that_disagree_cause_a_warning(dns, domains, expected):
    cluster = Cluster()
    cluster.admits = False  # its DNS service has no settings
    await cluster.write(owner := vpc("blue", f"{{virtualServices: {{dns: {{{dns}}}}}}}"))
    await cluster.write(gateway(domains))
    cluster.admits = True
    of_gateway = [each.message for each in cluster.warn(cluster.objects, *parse(gateway(domains)), None)]
    for found in (
        of_gateway,
        [each.cause for each in warn_of_differing_allowlists(cluster.objects, *parse(owner))],
    ):
        assert all(part in text for part, text in zip(expected, found, strict=True))


async def test_a_stored_gateway_that_has_lost_its_domains_stays_closed():
    cluster = Cluster()
    await cluster.start()
    await cluster.apply(vpc("blue"), gateway(name="open"), gateway())
    await cluster.apply(gateway(["a.org"]))
    await cluster.stop()

    await cluster.write(gateway())  # a CRD without the field has pruned it, and 0.13.0 has reported that
    await cluster.clear_status(NATGateway, "out", reason="DomainsLost")
    await cluster.start()
    await cluster.settled()
    assert (cluster.state(NATGateway, "out").reason, ids(cluster)) == ("DomainsLost", (False, False))
    await cluster.apply(gateway(["a.org"]))
    assert (cluster.state(NATGateway, "out").status, ids(cluster)) == ("True", (False, True))
    assert await cluster.stop() is None


async def test_a_stored_placeholder_makes_way_for_the_claim_of_its_name(cluster: Cluster):
    await cluster.apply(vpc("blue"), gateway(["a.org"]))
    await cluster.stop()

    # 0.13.0 has stored the placeholder, and the user removes the domains during the upgrade.
    [name] = claims(cluster)
    claim = cluster.get(AllocationClaim, name)
    metadata = ObjectMeta(name=name.replace("domain", ""), owner_references=(claim.owner_reference(),))
    spec = claim.spec.model_copy(update={"attribute": "rollbackGuard"})
    await cluster.store.create(AllocationClaim(metadata=metadata, spec=spec))
    await cluster.write(gateway())

    await cluster.start()
    await cluster.settled()
    assert ids(cluster) == (True, False)
    assert {name: each.attribute for name, each in claims(cluster).items()} == {
        metadata.name: "status.tableID"
    }
