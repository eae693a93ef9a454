"""Which egress addresses a node sets up, and their link-local sources."""

from ipaddress import IPv4Address

from hypothesis import given
from hypothesis import strategies as st

from juneau.model import egress_addresses
from juneau.model.cluster import ClusterView, Machine, Vpc
from juneau.node.features.egress_addresses import allocate_sources

# Only eight of the 128 sources are preferred, so that many addresses compete for each.
ADDRESSES = st.integers(0, 63).map(lambda number: IPv4Address("11.0.0.0") + 16 * number)


@given(st.lists(st.sets(ADDRESSES), max_size=5))
def test_an_address_keeps_its_source_and_gets_none_that_is_in_use(updates):
    before = {}
    for addresses in updates:
        after = allocate_sources(addresses, before)
        assert after.keys() == addresses

        pairs = before.items() | after.items()
        assert len({address for address, _ in pairs}) == len(pairs)
        assert len({source for _, source in pairs}) == len(pairs)
        before = after


def test_addresses_beyond_the_128_sources_get_none():
    addresses = [IPv4Address("11.0.0.0") + number for number in range(130)]
    assert list(allocate_sources(addresses, {})) == addresses[:128]


def test_nobody_gets_an_address_of_two_vpcs_or_of_a_node():
    own, shared, of_node = map(IPv4Address, ("192.0.2.50", "192.0.2.51", "192.0.2.1"))
    blue = Vpc("blue", 2, egress_addresses=(own, shared, of_node))
    view = ClusterView()
    for item in (blue, Vpc("green", 3, egress_addresses=(shared,)), Machine("one", of_node)):
        view.put(item)

    assert egress_addresses.usable(view) == {own: blue}
