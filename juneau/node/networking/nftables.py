"""Writes juneau's nftables tables, beside those that other processes write with other versions of nft.

From version 1.1.2 on, nft stores metadata in a set that is declared with `type`, which crashes earlier
versions when they read the set. They read the sets of all tables, even to add a rule to one. See decision
0023.

Everything here blocks and works in the current network namespace.
"""

from __future__ import annotations

import errno
import re
import shutil
import signal
import subprocess
from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cache
from ipaddress import IPv4Address, IPv4Network, IPv6Address, collapse_addresses
from typing import Final, Literal, NamedTuple

from juneau.linux import netlink_dumps
from juneau.packetplane import PlaneError

_FIRST_NEW_NFT: Final = (1, 1, 2)
# From linux/netfilter.h and linux/netfilter/nf_tables.h
_FAMILIES: Final = {"inet": 1, "ip": 2}
_GET_RULES = 0xA07
_GET_ELEMENTS = 0xA0D
_GET_OBJECTS = 0xA13
_TABLE = 1
_CHAIN_OR_SET = 2
_ELEMENTS = 3
_OBJECT_NAME = 2
_OBJECT_DATA = 4
_PACKETS = 2


class Table(NamedTuple):
    family: Literal["ip", "inet"]
    name: str

    def __str__(self) -> str:
        return f"{self.family} {self.name}"

    def counters(self) -> dict[str, int]:
        """Return the packet count of each named counter in the table, by name. Raises OSError."""
        objects = (each.attributes() for each in self.dump(_GET_OBJECTS, {}))
        return {
            each[_OBJECT_NAME][:-1].decode(): int.from_bytes(
                netlink_dumps.nested(each[_OBJECT_DATA])[_PACKETS]
            )
            for each in objects
        }

    def has_rules(self) -> bool:
        """Return whether the table exists and has any rule. Raises OSError."""
        return any(self.dump(_GET_RULES, {}))

    @property
    def header(self) -> bytes:
        """The nfnetlink header for messages about this table."""
        return bytes([_FAMILIES[self.family], 0, 0, 0])

    def dump(self, request: int, filters: dict[int, bytes]) -> Iterator[netlink_dumps.Message]:
        return netlink_dumps.dump(
            netlink_dumps.NETFILTER, request, self.header, {_TABLE: netlink_dumps.text(self.name)} | filters
        )

    def remove(self) -> None:
        """Remove the table if it exists, without nft, which would read other tables. Raises PlaneError."""
        from pyroute2.netlink.exceptions import NetlinkError
        from pyroute2.nftables.main import NFTables

        try:
            with NFTables(nfgen_family=_FAMILIES[self.family]) as kernel:
                kernel.table("del", name=self.name)
        except (NetlinkError, OSError) as error:
            if error.args[0] != errno.ENOENT:
                raise PlaneError(f"remove the nftables table {self}: {error} (try: juneau doctor)") from error


class Chain(NamedTuple):
    name: str
    hook: str
    """The chain's type and hook, such as `filter hook input priority filter`."""
    rules: Sequence[str]


@dataclass(frozen=True, slots=True)
class Rules:
    """Some chains of a table, and the sets and counters that only they use."""

    table: Table
    chains: Sequence[Chain]
    sets: Mapping[str, Collection[IPv4Address]] = field(default_factory=dict)
    ranges: Mapping[str, Collection[IPv4Network]] = field(default_factory=dict)
    """The CIDRs of each nftables interval set, by the set's name. The CIDRs may overlap."""
    counters: Sequence[str] = ()
    """The names of counters. They go on counting when the rules are written again."""
    declared: Mapping[str, str] = field(default_factory=dict)
    """The sets and maps whose elements are written separately, by netlink. Each key is `set NAME` or `map
    NAME`, and its value is the `typeof` clause. They keep their elements when the rules are written again.
    """
    pairs: Mapping[str, Collection[tuple[IPv4Address, IPv4Address]]] = field(default_factory=dict)
    """The sets of two concatenated addresses. An anonymous one would get the metadata that crashes nft."""
    ipv6_sets: Mapping[str, Collection[IPv6Address]] = field(default_factory=dict)
    keeps_elements: bool = False
    """Whether the sets keep the elements that they have in the kernel, besides the given ones."""

    def __add__(self, other: Rules) -> Rules:
        """Join rules of one table."""
        sets = {**self.sets, **other.sets}
        ranges = {**self.ranges, **other.ranges}
        chains = (*self.chains, *other.chains)
        counters = (*self.counters, *other.counters)
        declared = {**self.declared, **other.declared}
        pairs = {**self.pairs, **other.pairs}
        ipv6_sets = {**self.ipv6_sets, **other.ipv6_sets}
        return Rules(self.table, chains, sets, ranges, counters, declared, pairs, ipv6_sets)

    def write(self) -> None:
        """Replace these chains and sets in one transaction. Raises PlaneError.

        Flows continue: their NAT mappings are in conntrack.
        """
        try:
            done = self._run_nft()
            # nft crashes if a juneau with a newer nft has left a set with metadata in our table.
            if done.returncode == -signal.SIGSEGV:
                self.table.remove()
                done = self._run_nft()
        except OSError as error:  # no memory or process id is free, for example
            raise PlaneError(f"run nft: {error}") from error
        if done.returncode:
            raise PlaneError(f"write the nftables table {self.table}: {_cause(done)} (try: juneau doctor)")

    def are_there(self) -> bool:
        """Return whether each of `chains` has at least as many rules in the kernel as in this object, and
        each of its sets that is not empty in this object has an element in the kernel. Contents
        are not compared. Raises OSError.
        """
        found = Counter(rule.attributes()[_CHAIN_OR_SET] for rule in self.table.dump(_GET_RULES, {}))
        if any(found[netlink_dumps.text(chain.name)] < len(chain.rules) for chain in self.chains):
            return False
        all_sets = {**self.sets, **self.ranges, **self.pairs, **self.ipv6_sets}
        filled = [name for name, addresses in all_sets.items() if addresses]
        return all(self._has_elements(name) for name in filled)

    def _has_elements(self, name: str) -> bool:
        parts = self.table.dump(_GET_ELEMENTS, {_CHAIN_OR_SET: netlink_dumps.text(name)})
        return any(part.attributes()[_ELEMENTS] for part in parts)

    def _run_nft(self) -> subprocess.CompletedProcess[str]:
        program = shutil.which("nft")
        if program is None:
            raise PlaneError("run nft: not found (apt install nftables)")
        commands = list(self._commands())
        if _is_old(program):  # if this is the last command, it reads no other table
            commands.append(f"list table {self.table}")
        script = "\n".join(commands) + "\n"
        return subprocess.run([program, "-f", "-"], input=script, capture_output=True, text=True, check=False)

    def _commands(self) -> Iterator[str]:
        yield f"add table {self.table}"
        for chain in self.chains:
            yield f"add chain {self.table} {chain.name} {{ type {chain.hook}; }}"
            yield f"flush chain {self.table} {chain.name}"
        for name, addresses in self.sets.items():
            yield from self._set(name, "ip daddr", sorted(addresses))
        for name, ipv6_addresses in self.ipv6_sets.items():
            yield from self._set(name, "ip6 daddr", sorted(ipv6_addresses))
        for name, ranges in self.ranges.items():
            yield from self._set(name, "ip daddr; flags interval", list(collapse_addresses(ranges)))
        for name, pairs in self.pairs.items():
            yield from self._set(name, "ip saddr . ip daddr", [f"{one} . {other}" for one, other in pairs])
        for declaration, of_type in self.declared.items():
            kind, name = declaration.split()
            yield f"add {kind} {self.table} {name} {{ {of_type}; }}"
        yield from (f"add counter {self.table} {name}" for name in self.counters)
        for chain in self.chains:
            yield from (f"add rule {self.table} {chain.name} {rule}" for rule in chain.rules)

    def _set(self, name: str, of_type: str, elements: Sequence[object]) -> Iterator[str]:
        add = f"add set {self.table} {name} {{ typeof {of_type}; }}"
        yield add
        if not self.keeps_elements:
            yield from (f"delete set {self.table} {name}", add)  # the kernel may have it with other types
        if elements:
            yield f"add element {self.table} {name} {{ {', '.join(map(str, elements))} }}"


@cache
def _is_old(program: str) -> bool:
    printed = subprocess.run([program, "--version"], capture_output=True, text=True, check=False).stdout
    found = re.search(r"v(\d+)\.(\d+)\.(\d+)", printed)
    return found is None or tuple(map(int, found.groups())) < _FIRST_NEW_NFT


def _cause(done: subprocess.CompletedProcess[str]) -> str:
    if done.returncode < 0:
        return f"nft was ended by signal {-done.returncode}, {signal.strsignal(-done.returncode)}"
    lines = done.stderr.strip().splitlines()[:2]  # the error, and the command
    return ": ".join(line[:200] for line in lines) or f"nft ended with status {done.returncode}"
