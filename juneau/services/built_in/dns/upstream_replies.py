"""Replies of upstream servers. Their records are kept as received; only the TTLs are changed.

Compression pointers stay valid, because the question, to which they point, keeps its offset and length.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Final

from juneau.netstack.types import Malformed
from juneau.services.built_in.dns import names
from juneau.services.built_in.dns.message import (
    AA,
    AD,
    CD,
    HEADER_BYTES,
    OPCODE,
    QR,
    QUESTION_BYTES,
    RA,
    RCODE,
    RD,
    TC,
    Query,
    Rcode,
    Record,
    Type,
    build_opt,
    pack_header,
    read_header,
    read_rr,
)
from juneau.services.built_in.dns.settings import Upstream

NAMES_IN: Final[Mapping[int, tuple[int, int]]] = {
    Type.NS: (0, 1), Type.CNAME: (0, 1), Type.PTR: (0, 1), Type.SOA: (0, 2), Type.MX: (2, 1), Type.SRV: (6, 1)
}  # fmt: skip
"""For each record type whose data contain names, the number of bytes before the names and the number of
names.
"""
MAX_TTL: Final = 2**31 - 1
"""The largest valid TTL. A larger one means 0 (RFC 2181 section 8)."""
# These are plain integers, because reading a member of an enum is slow on Python 3.11.
_OPT: Final = int(Type.OPT)
_CNAME: Final = int(Type.CNAME)
_ANY: Final = int(Type.ANY)
_NOERROR: Final = int(Rcode.NOERROR)
_NXDOMAIN: Final = int(Rcode.NXDOMAIN)


class Reply:
    """A parsed reply, without its OPT."""

    __slots__ = (
        "answer_ends", "body", "counts", "flags", "granted_in", "has_alias", "has_edns", "is_corrected",
        "is_new", "negative", "negative_ttl", "rcode", "server", "ttls",
    )  # fmt: skip

    def __init__(self, rcode: int, flags: int, body: bytes, counts: tuple[int, int, int]) -> None:
        self.rcode = rcode
        self.flags = flags
        self.counts = counts
        self.body = body
        """The bytes after the question."""
        self.answer_ends: list[int] = []
        """The offset in `body` at which each record of the answer section ends."""
        self.ttls: list[tuple[int, int]] = []
        """A pair for each record: the offset of its TTL in `body`, and the TTL in seconds."""
        self.negative_ttl: int | None = None
        """The negative caching TTL in seconds from the SOA in the authority section, or None without an SOA.
        """
        self.negative = True
        """True if the answer section has no record of the requested type."""
        self.has_alias = False
        """Whether the answer section has a CNAME record."""
        self.has_edns = False
        self.is_corrected = False
        """Whether some values in `ttls` differ from those in `body`, so that `body` must be patched before it
        is sent.
        """
        self.server: Upstream | None = None
        """The server that sent it."""
        self.granted_in: object = None
        """A token for the state of the VPC's egress rules at the time when the resolver last allowed egress
        to this reply's addresses, or None if it has not. While the VPC has the same token, they need not be
        allowed again. A copy that is served after the reply's expiry does not inherit it.
        """
        self.is_new = True
        """Whether the reply has just arrived, so that `AnswerGrants` has not yet allowed egress to its
        addresses. It is False for a stale copy.
        """

    @property
    def truncated(self) -> bool:
        return bool(self.flags & TC)

    @property
    def is_lame(self) -> bool:
        """Whether the reply is NOERROR with an empty answer section, and has none of the flags AA, RA and TC,
        as a referral does. Such a reply says nothing about the name.
        """
        return not (self.flags & (AA | RA | TC) or self.rcode or self.counts[0])

    @property
    def is_conclusive(self) -> bool:
        """Whether the reply is complete and says that the records exist or do not.

        Only such a reply is cached, or replaces a cached one (RFC 2181 section 9, RFC 8767 section 4).
        """
        return not self.flags & TC and self.rcode in (_NOERROR, _NXDOMAIN) and not self.is_lame

    def lifetime(self, limit_s: int, negative_limit_s: int) -> int:
        """Return for how many seconds the reply may be cached (RFC 2308), or 0 if it may not be.

        That is its shortest TTL, but at most `limit_s`, or `negative_limit_s` for NXDOMAIN and NODATA. A
        negative reply without an SOA gets 0.
        """
        if not self.is_conclusive:
            return 0
        shortest = MAX_TTL if self.ttls else 0
        for _, ttl in self.ttls:
            shortest = min(shortest, ttl)
        if self.negative or self.rcode == _NXDOMAIN:
            return 0 if self.negative_ttl is None else min(shortest, self.negative_ttl, negative_limit_s)
        return min(shortest, limit_s)


def matches(message: bytes, query: Query, ident: int) -> bool:
    """Return whether `message` replies to `query`, sent with the id `ident`. If not, it may be forged. It
    must have that id, and either the same question in any letter case, or an error code and no question.
    """
    if len(message) < HEADER_BYTES + len(query.question):
        return len(message) >= HEADER_BYTES and _is_bare_error(message, ident)
    got, flags, questions, _, _, _ = read_header(message)
    if got != ident or not flags & QR or flags & OPCODE:
        return False
    if questions == 0:
        return _is_bare_error(message, ident)
    asked = message[HEADER_BYTES : HEADER_BYTES + len(query.question)]
    if asked == query.question:
        return questions == 1
    size = QUESTION_BYTES
    return questions == 1 and asked[:-size].lower() == query.qname and asked[-size:] == query.question[-size:]


def _is_bare_error(message: bytes, ident: int) -> bool:
    """Return whether `message` is an error without a question. Servers may send it if they cannot parse a
    query."""
    got, flags, questions, _, _, _ = read_header(message)
    return got == ident and bool(flags & QR) and questions == 0 and bool(flags & RCODE)


def parse_reply(message: bytes, query: Query) -> Reply:
    """Parse an upstream server's reply to `query`, which `matches` has accepted. Raises Malformed if a record
    is invalid, unless TC is set: then the result has no records.
    """
    try:
        return _parse(message, query)
    except Malformed:
        flags = read_header(message)[1]
        if not flags & TC:
            raise
        return Reply(flags & RCODE, flags, b"", (0, 0, 0))  # cut inside a record (RFC 2181 section 9)


def _parse(message: bytes, query: Query) -> Reply:
    _, flags, questions, answers, authorities, additionals = read_header(message)
    reply = Reply(flags & RCODE, flags, b"", (0, 0, 0))
    if not questions:
        return reply
    start = end = HEADER_BYTES + len(query.question)
    for index in range(answers + authorities + additionals):
        at, rtype, _, ttl, length = read_rr(message, end)
        if rtype == _OPT:  # records after it are additional ones, which may be left out
            if index < answers + authorities:  # a server without EDNS has copied ours with the question
                raise Malformed("dns.opt", index)
            reply.rcode |= (ttl >> 24) << 4  # the upper bits of the response code (RFC 6891 section 6.1.3)
            reply.has_edns = True
            additionals = index - answers - authorities
            break
        received = ttl
        end = at + length
        if ttl > MAX_TTL:
            ttl = 0
        if index < answers:
            reply.answer_ends.append(end - start)
            reply.negative = reply.negative and query.qtype not in (rtype, _ANY)
            reply.has_alias |= rtype == _CNAME
        elif index < answers + authorities and rtype == Type.SOA:
            reply.negative_ttl = _soa_minimum(message, at, length)
            ttl = min(ttl, reply.negative_ttl)  # clients cache the negative answer for so long (RFC 2308)
        reply.ttls.append((at - 6 - start, ttl))
        reply.is_corrected |= ttl != received
    reply.body = message[start:end]
    reply.counts = (answers, authorities, additionals)
    return reply


def _soa_minimum(message: bytes, at: int, length: int) -> int:
    """Return the MINIMUM field, the negative caching TTL, of the SOA record whose data begin at the offset
    `at` and have `length` bytes. Raises Malformed unless these are two names and five numbers.
    """
    end = names.skip(message, names.skip(message, at)) + 20
    if end != at + length:
        raise Malformed("dns.soa", length, low=end - at)
    return int.from_bytes(message[end - 4 : end], "big")


def build_from_reply(query: Query, reply: Reply, limit: int, *, age: int = 0) -> bytes:
    """Build the answer to `query` from `reply`, with TTLs reduced by `age` seconds.

    The message has at most `limit` bytes. If `reply` is larger, the message has only those records of the
    answer section that fit, and TC is set.
    """
    body = reply.body
    counts = reply.counts
    flags = reply.flags & (TC | AD)

    # Only a query with EDNS gets an OPT record, and then also in a truncated answer (RFC 6891, 7).
    opt = build_opt(reply.rcode, do=query.do) if query.edns is not None else b""
    space = limit - HEADER_BYTES - len(query.question) - len(opt)
    if len(body) > space:
        # Compression pointers lead backwards, so the records before the cut stay valid.
        fitting = [end for end in reply.answer_ends if end <= space]
        end_of_body = fitting[-1] if fitting else 0
        body = body[:end_of_body]
        counts = (len(fitting), 0, 0)
        flags = flags | TC
    if age or reply.is_corrected:
        body = _aged(body, reply.ttls, age)

    # RD and CD are copied from the query. The upper bits of the response code are in the OPT record.
    flags |= QR | RA | query.flags & (RD | CD) | reply.rcode & RCODE
    head = pack_header(query.ident, flags, 1, counts[0], counts[1], counts[2] + (1 if opt else 0))
    return head + query.question + body + opt


def _aged(body: bytes, ttls: list[tuple[int, int]], age: int) -> bytes:
    patched = bytearray(body)
    for offset, ttl in ttls:
        if offset < len(patched):
            patched[offset : offset + 4] = max(0, ttl - age).to_bytes(4, "big")
    return bytes(patched)


def stale(reply: Reply, ttl: int) -> Reply:
    """Return a copy of an expired reply, which clients may use for `ttl` seconds (RFC 8767)."""
    copy = Reply(reply.rcode, reply.flags, reply.body, reply.counts)
    copy.answer_ends = reply.answer_ends
    copy.has_alias = reply.has_alias
    copy.server = reply.server
    copy.negative = reply.negative
    copy.negative_ttl = reply.negative_ttl
    copy.ttls = [(offset, ttl) for offset, _ in reply.ttls]
    copy.is_corrected = True
    copy.is_new = False
    return copy


def build_upstream_query(query: Query, ident: int, *, edns: bool = True) -> bytes:
    """Build the query to an upstream server: the client's question, but our own id and OPT.

    So no EDNS option of a client leaves the node.
    """
    flags = RD | query.flags & (AD | CD)
    head = pack_header(ident, flags, 1, 0, 0, 1 if edns else 0)
    return head + query.question + (build_opt(do=query.do) if edns else b"")


def records_of(message: bytes, qtype: int) -> Iterator[Record]:
    """Yield the CNAME records and those of `qtype` from the answer section, with uncompressed names, so that
    they can be combined with records of other messages.

    Raises Malformed when it reaches a record that is invalid or cut off.
    """
    _, _, questions, answers, _, _ = read_header(message)
    at = HEADER_BYTES
    for _ in range(questions):
        at = names.skip(message, at) + QUESTION_BYTES
    for _ in range(answers):
        owner, _ = names.read(message, at)
        at, rtype, _, ttl, length = read_rr(message, at)
        if rtype in (Type.CNAME, qtype):
            yield Record(owner.lower(), rtype, ttl, _uncompressed(message, at, rtype, length))
        at += length


def _uncompressed(message: bytes, at: int, rtype: int, length: int) -> bytes:
    """Return the `length` bytes of record data at the offset `at`, with the compression pointers in its names
    expanded. Only the types in `NAMES_IN`, such as CNAME, MX and SOA, are expanded; other data are returned
    as they are.
    """
    if rtype not in NAMES_IN:
        return message[at : at + length]
    before, count = NAMES_IN[rtype]
    parts = [message[at : at + before]]
    end = at + before
    for _ in range(count):
        name, end = names.read(message, end)
        parts.append(name)
    return b"".join((*parts, message[end : at + length]))
