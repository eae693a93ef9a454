"""The entries of a rule set allow exactly its grants, and no part of them allows more."""

from __future__ import annotations

from collections import defaultdict
from ipaddress import IPv4Address, IPv4Network

from hypothesis import given
from hypothesis import strategies as st

from juneau.base.interruptible_work import Budget, finish
from juneau.model.ids import Protocol
from juneau.model.netpol.allow_rule_compiler import compile_addresses
from juneau.model.netpol.port_sets import (
    ALL_PORTS,
    UnionCache,
    count_prefixes,
    make_port_set,
    pack_port_range,
    split_into_prefixes,
)
from juneau.model.netpol.semantics import make_block
from juneau.packetplane.bpf import abi, abi_policy
from juneau.packetplane.maps import policy

EDGES = [0, 1, 127, 128, 255, 256, 65_535]
ADDRESSES = [*EDGES, 2**31, 2**32 - 1]
cidrs = st.tuples(st.sampled_from(ADDRESSES), st.sampled_from([0, 1, 16, 24, 25, 31, 32])).map(
    lambda pair: IPv4Network(pair, strict=False)
)
blocks = st.tuples(cidrs, st.lists(cidrs, max_size=3))
ports = st.tuples(st.sampled_from([Protocol.TCP, Protocol.UDP]), *[st.sampled_from(EDGES)] * 2)
grants = st.lists(st.tuples(blocks, st.none() | ports), max_size=4)


def compiled(granted):
    def ends(cidr):
        return int(cidr[0]), int(cidr[-1])

    by_block = defaultdict(set)
    for (cidr, without), given_ports in granted:
        made = ALL_PORTS if given_ports is None else finish(make_port_set([pack_port_range(*given_ports)]))
        by_block[finish(make_block(ends(cidr), map(ends, without)))].add(made)
    merged = {each: finish(UnionCache().union(sets)) for each, sets in by_block.items()}
    return finish(compile_addresses(merged, Budget(10**6, ""), Budget(10**6, "")))


def longest(entries, spec, key):
    """Look a key up as a trie of the kernel does."""
    bits = int.from_bytes(key[4:])
    found = [
        (length, entry.value)
        for entry in entries
        for length in [abi.from_u32(entry.key[:4])]
        if entry.spec == spec and not (int.from_bytes(entry.key[4:]) ^ bits) >> 8 * len(key[4:]) - length
    ]
    return max(found)[1] if found else None


def allowed(entries, calls):
    def has(address, proto, port):
        block = longest(entries, abi.POLICY_BLOCK_MAP, abi_policy.BlockKey(0, 5, address.packed).pack())
        peer = abi_policy.NUMBER.unpack(block)[0] if block else 0
        return longest(entries, abi.POLICY_RULE_MAP, abi_policy.RuleKey(0, 5, peer, proto, port).pack())

    return {call for call in calls if has(*call)}


calls = st.tuples(
    st.sampled_from(ADDRESSES).map(IPv4Address), st.sampled_from(Protocol), st.sampled_from(EDGES)
)


@given(grants, st.lists(calls, min_size=20, max_size=30), st.randoms(use_true_random=True))
def test_entries_allow_their_grants_and_a_missing_one_allows_no_more(granted, calls, random):
    addresses = compiled(granted)
    entries = list(policy.of_addresses(5, addresses))
    wanted = {
        (address, proto, port)
        for address, proto, port in calls
        for (cidr, without), ports in granted
        if address in cidr and not any(address in each for each in without)
        if ports is None or (ports[0] == proto and ports[1] <= port <= ports[2])
    }
    assert len(entries) == addresses.entries
    assert allowed(entries, calls) == wanted
    assert allowed(random.sample(entries, len(entries) // 2), calls) <= wanted


def test_a_range_needs_few_entries():
    def count(*ranges):
        return len(
            list(
                policy.of_ports(
                    5, 6, finish(make_port_set(pack_port_range(Protocol.TCP, *each) for each in ranges))
                )
            )
        )

    assert count((0, 65_535)) == count((80, 80), (81, 81), (82, 83)) == 1
    assert count((1, 65_534)) == 30


@given(
    st.lists(st.sampled_from([0, 2**32 - 1]) | st.integers(0, 2**32 - 1), min_size=2, max_size=2).map(sorted)
)
def test_prefixes_are_counted_without_making_them(ends):
    assert count_prefixes(*ends) == len(list(split_into_prefixes(*ends, 32)))
