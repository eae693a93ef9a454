"""The nftables sets with the addresses of all nodes. A change of one node updates only its own elements."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping
from ipaddress import IPv4Address
from typing import NamedTuple

from juneau.model.cluster import Machine
from juneau.node.networking import nat_gateway_rules, nft_elements, underlay_firewall
from juneau.node.networking.host_link import TABLE
from juneau.node.networking.nft_elements import Element


class Change(NamedTuple):
    element: Element
    is_added: bool


class NodeSets:
    """The wanted content of the sets.

    Addresses are counted: two Nodes may share one while one is replaced.
    """

    def __init__(self, machines: Mapping[str, Machine]) -> None:
        self._machines = dict(machines)
        self.vxlan = Counter(each.address for each in machines.values())
        """How many Nodes have each VXLAN address, for `underlay_firewall.rules`."""
        self.all = Counter(address for each in machines.values() for address in each.addresses)
        """How many Nodes have each address of any kind, for `nat_gateway_rules.rules`."""

    def put(self, name: str, new: Machine | None) -> list[Change]:
        """Replace a node, or remove it if `new` is None, and return the changes of the sets."""
        old = self._machines.pop(name, None)
        if new is not None:
            self._machines[name] = new
        before = old.addresses if old else ()
        after = new.addresses if new else ()
        return [
            *_exchange(underlay_firewall.NODES, self.vxlan, before[:1], after[:1]),
            *_exchange(nat_gateway_rules.NODES, self.all, before, after),
        ]


def _exchange(
    name: str, counts: Counter[IPv4Address], old: Iterable[IPv4Address], new: Iterable[IPv4Address]
) -> Iterator[Change]:
    for address in new:
        counts[address] += 1
        if counts[address] == 1:
            yield Change(Element(name, address.packed), is_added=True)
    for address in old:
        counts[address] -= 1
        if not counts[address]:
            del counts[address]
            yield Change(Element(name, address.packed), is_added=False)


def write(changes: Collection[Change]) -> None:
    """Make the changes in one transaction, in the current network namespace. It blocks. Raises OSError."""
    deleted = [each.element for each in changes if not each.is_added]
    nft_elements.commit(TABLE, deleted, {each.element: b"" for each in changes if each.is_added})
