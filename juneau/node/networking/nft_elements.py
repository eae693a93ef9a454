"""Changes elements of nftables sets and maps by netlink. nft would read the whole table for each change.

Keys and values are in the kernel's format: network order, each part of a concatenation padded to four bytes.
Everything here blocks and works in the current network namespace. Functions raise OSError.
"""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from typing import Final, NamedTuple

from juneau.linux import netlink_dumps
from juneau.linux.netlink_dumps import attribute
from juneau.node.networking import nfnetlink
from juneau.node.networking.nfnetlink import NESTED
from juneau.node.networking.nftables import Table

AT_ONCE: Final = 256
"""The most elements that callers should pass to one `commit`. Packing them holds the GIL for half a
millisecond.
"""

# From linux/netfilter/nfnetlink.h and linux/netfilter/nf_tables.h
_BEGIN = 0x10
_END = 0x11
_NFTABLES: Final = b"\0\0\0\x0a"
_ADD = 0xA0C
_GET = 0xA0D
_DELETE = 0xA0E
_TABLE = 1
_SET = 2
_ELEMENTS = 3
_ELEMENT = 1
_KEY = 1
_DATA = 2
_VALUE = 1
_READ_AT_ONCE: Final = 32
_PAUSE_S: Final = 0.0001


class Element(NamedTuple):
    set: str
    """The name of the set or map that has the element."""
    key: bytes


def commit(table: Table, deleted: Iterable[Element], added: Mapping[Element, bytes]) -> None:
    """Delete and add in one transaction. It fails as a whole if a set or a deleted element does not exist.

    `added` has each element's value, which is b"" in a set. An element whose value changes must be in both.
    """
    changes = [
        *_messages(table, _DELETE, dict.fromkeys(deleted, b"")),
        *_messages(table, _ADD, added, nfnetlink.CREATE),
    ]
    nfnetlink.send([nfnetlink.message(_BEGIN, _NFTABLES), *changes, nfnetlink.message(_END, _NFTABLES)])


def has(table: Table, element: Element) -> bool:
    try:
        nfnetlink.send(_messages(table, _GET, {element: b""}))
    except FileNotFoundError:
        return False
    return True


def read(table: Table, name: str) -> dict[Element, bytes]:
    """Return the elements of a set or map, with values. It pauses, so that the event loop gets the GIL."""
    found = {}
    for message in table.dump(_GET, {_SET: netlink_dumps.text(name)}):
        for element in map(netlink_dumps.nested, netlink_dumps.listed(message.attributes()[_ELEMENTS])):
            key = netlink_dumps.nested(element.get(_KEY, b"")).get(_VALUE, b"")
            value = netlink_dumps.nested(element.get(_DATA, b"")).get(_VALUE, b"")
            found[Element(name, key)] = value
            if len(found) % _READ_AT_ONCE == 0:
                time.sleep(_PAUSE_S)
    return found


def _messages(table: Table, kind: int, elements: Mapping[Element, bytes], flags: int = 0) -> Iterator[bytes]:
    by_set: defaultdict[str, list[bytes]] = defaultdict(list)
    for (name, key), value in elements.items():
        data = attribute(_DATA | NESTED, attribute(_VALUE, value)) if value else b""
        by_set[name].append(
            attribute(_ELEMENT | NESTED, attribute(_KEY | NESTED, attribute(_VALUE, key)) + data)
        )
    for name, packed in by_set.items():
        place = attribute(_TABLE, netlink_dumps.text(table.name)) + attribute(_SET, netlink_dumps.text(name))
        listed = attribute(_ELEMENTS | NESTED, b"".join(packed))
        yield nfnetlink.message(kind, table.header + place + listed, flags)
