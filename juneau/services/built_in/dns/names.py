"""Domain names in wire form: labels with their lengths, and the root label at the end.

Names are compared in lower case. `bytes.lower` is safe for them, because the length bytes (at most 63) are
lower than all letters.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from functools import lru_cache
from typing import Final

from juneau.netstack.types import Malformed

MAX_LABEL: Final = 63
MAX_NAME: Final = 255
"""The most bytes of a name in wire form, including all lengths and the root (RFC 1035 section 2.3.4)."""
ROOT: Final = b"\0"
MAX_POINTERS: Final = 32
"""The most compression pointers in one name. Real messages have a few. A long chain of them in a 64 KiB
message, read again for each record, would block the event loop for seconds.
"""


def encode(text: str) -> bytes:
    """Convert a dotted name, with or without its final dot, to wire form. Letter case is kept. Raises
    ValueError if the name is not ASCII, or it or a label has an invalid length.
    """
    labels = [label.encode("ascii") for label in text.rstrip(".").split(".")] if text.strip(".") else []
    if any(not 0 < len(label) <= MAX_LABEL for label in labels):
        raise ValueError(f"domain name {text!r}: label of 0 or more than {MAX_LABEL} bytes")
    wire = join(*labels)
    if len(wire) > MAX_NAME:
        raise ValueError(f"domain name {text!r}: {len(wire)} bytes, allowed {MAX_NAME}")
    return wire


def join(*labels: bytes, suffix: bytes = ROOT) -> bytes:
    return b"".join(bytes((len(label),)) + label for label in labels) + suffix


def labels_of(name: bytes) -> list[bytes]:
    """Return the labels of a valid, uncompressed name, without the root."""
    labels = []
    at = 0
    while size := name[at]:
        labels.append(name[at + 1 : at + 1 + size])
        at += 1 + size
    return labels


def text(name: bytes) -> str:
    """Return the name as text with a final dot, such as `example.com.`, or `.` for the root.

    Within labels, spaces, dots, double quotes, backslashes and bytes that are not printable ASCII are written
    as a backslash and three decimal digits.
    """
    labels = (
        "".join(chr(byte) if 32 < byte < 127 and byte not in b'."\\' else f"\\{byte:03}" for byte in label)
        for label in labels_of(name)
    )
    return "".join(f"{label}." for label in labels) or "."


@lru_cache(64)  # one query needs it several times
def dotted(name: bytes) -> str:
    """Return the name as text without a final dot, such as `example.com`, or "" for the root. Bytes are
    escaped as by `text`, but this is faster for host names.
    """
    labels = labels_of(name)
    is_plain = b"".join(labels).translate(None, b"-_").isalnum()
    return b".".join(labels).decode() if is_plain else text(name)[:-1]


def suffixes(name: bytes) -> Iterator[bytes]:
    """Yield the name and each of its parent domains, longest first, but not the root."""
    at = 0
    while size := name[at]:
        yield name[at:]
        at += 1 + size


def enclosing(name: bytes, domains: Collection[bytes]) -> bytes | None:
    """Return the longest of `domains` that is `name` itself or a parent domain of it, or None if there is
    none.
    """
    if not domains:  # as for most VPCs
        return None
    return next((found for found in (*suffixes(name), ROOT) if found in domains), None)


def end_of(message: bytes, at: int) -> int:
    """Return the offset after the name at `at`. Raises Malformed if the name has a compression pointer, is
    too long or is cut off.
    """
    high = min(len(message), at + MAX_NAME)
    while at < high:
        size = message[at]
        if size == 0:
            return at + 1
        if size > MAX_LABEL:
            raise Malformed("dns.label", size, high=MAX_LABEL)
        at += 1 + size
    raise Malformed("dns.name", at, high=high)


def skip(message: bytes, at: int) -> int:
    """Return the offset after the name at `at`, without following compression pointers. Raises Malformed if
    the name is invalid or cut off.
    """
    end = min(len(message), at + MAX_NAME)
    while at < end:
        size = message[at]
        if size == 0:
            return at + 1
        if size >= 0xC0:
            if at + 2 > end:
                break
            return at + 2
        if size > MAX_LABEL:
            raise Malformed("dns.label", size, high=MAX_LABEL)
        at += 1 + size
    raise Malformed("dns.name", at, high=end)


def read(message: bytes, at: int) -> tuple[bytes, int]:
    """Return the name at the offset `at` without compression, and the offset at which the message goes on:
    after the name's first pointer, if it has one.

    Raises Malformed if the name is cut off, too long, or has an invalid label or too many pointers. Each
    pointer must also point to a lower offset than the previous one, so there are no loops.
    """
    parts: list[bytes] = []
    total = 1
    end = -1
    start = at
    pointers = 0
    while True:
        stop = skip_label(message, at)
        size = message[at]
        if size == 0:
            return b"".join(parts) + ROOT, end if end >= 0 else stop
        if size >= 0xC0:
            if end < 0:  # in the message, the name ends with its first pointer
                end = stop
            target = (size & 0x3F) << 8 | message[at + 1]
            if target >= start:
                raise Malformed("dns.pointer", target, high=start - 1)
            pointers += 1
            if pointers > MAX_POINTERS:
                raise Malformed("dns.pointers", pointers, high=MAX_POINTERS)
            at = target
            start = target
            continue
        parts.append(message[at:stop])
        total += 1 + size
        if total > MAX_NAME:
            raise Malformed("dns.name", total, high=MAX_NAME)
        at = stop


def skip_label(message: bytes, at: int) -> int:
    """Return the offset after the label, compression pointer or root at `at`. Raises Malformed if it is
    invalid or cut off.
    """
    if at >= len(message):
        raise Malformed("dns.name", at, high=len(message) - 1)
    size = message[at]
    if MAX_LABEL < size < 0xC0:
        raise Malformed("dns.label", size, high=MAX_LABEL)
    stop = at + 2 if size >= 0xC0 else at + 1 + size
    if stop > len(message):
        raise Malformed("dns.name", stop, high=len(message))
    return stop


def compress(name: bytes, qname: bytes, *, at: int = 12) -> bytes:
    """Return `name` with the longest run of final labels that it shares with `qname` replaced by a
    compression pointer, or unchanged if they share only the root. `at` is the offset of `qname` in the
    message.
    """
    start = 0
    while name[start]:
        tail = name[start:]
        if qname.endswith(tail):
            return name[:start] + (0xC000 | at + len(qname) - len(tail)).to_bytes(2, "big")
        start += 1 + name[start]
    return name


IN_ADDR_ARPA: Final = encode("in-addr.arpa.")
IP6_ARPA: Final = encode("ip6.arpa.")
