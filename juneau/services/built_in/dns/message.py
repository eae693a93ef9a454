"""Parsing of DNS queries, and building of answers from records. RFC 1035, 2308, 6891, 8482, 9619.

Of a query, only the header, the question and the OPT record are used. See also `upstream_replies`.

We use dnslib only to display messages, and do not parse with it, for three reasons:

- Replies can be hostile. 4,000 names that lead into one chain of compression pointers keep dnslib 0.9.26 busy
  for 30 seconds, while all VPCs wait. We follow at most 32 pointers.
- It is slow. It needs 88 µs to parse and answer a query, whereas we give a cached answer another id in 2 µs.
  For names in no cache, it takes 2.5 times as long as our whole resolver. dnspython is three times slower
  still.
- It is not strict. It accepts names above 255 bytes, trailing bytes and two OPT records, and refuses labels
  that are not UTF-8. Its `reply()` drops OPT, and always sets AA and RA.

The records of a forwarded reply are copied as bytes, with reduced TTLs. Tests compare our code with
dnspython.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterable
from enum import IntEnum
from typing import Final, NamedTuple

from juneau.netstack.types import Malformed, new_tuple
from juneau.netstack.wire.compiled_header_reader import IS_COMPILED, dns_header, dns_record
from juneau.services.built_in.dns import names

HEADER: Final = struct.Struct("!HHHHHH")  # id, flags, counts of questions, answers, authorities, additionals
QUESTION: Final = struct.Struct("!HH")  # type, class
RR: Final = struct.Struct("!HHIH")  # type, class, ttl, length of the data
U16: Final = struct.Struct("!H")
# The sizes of the structs above. Compiled code inlines these constants, but would look up `size` each time.
HEADER_BYTES: Final = 12
QUESTION_BYTES: Final = 4
RR_BYTES: Final = 10
_unpack_header: Final[Callable[[bytes], tuple[int, int, int, int, int, int]]] = HEADER.unpack_from
_unpack_record: Final[Callable[[bytes, int], tuple[int, int, int, int]]] = RR.unpack_from
pack_header: Final[Callable[[int, int, int, int, int, int], bytes]] = HEADER.pack

QR: Final = 0x8000
OPCODE: Final = 0x7800
AA: Final = 0x0400
TC: Final = 0x0200
RD: Final = 0x0100
RA: Final = 0x0080
AD: Final = 0x0020
CD: Final = 0x0010
RCODE: Final = 0x000F
DO: Final = 0x8000

CLASS_IN: Final = 1
UDP_PLAIN: Final = 512
"""Bytes that a client without EDNS accepts over UDP (RFC 1035 section 2.3.4)."""
UDP_EDNS: Final = 1232
"""The largest UDP answer that we send, and the size that we announce with EDNS, in bytes. It avoids IP
fragments (DNS flag day 2020).
"""
TCP_MAX: Final = 65_535
MAX_RECORDS: Final = 8
"""The most records that a query may have besides the question. It usually has an OPT, and sometimes a
signature too. Without this limit and `MAX_OPTIONS`, a message of 64 KiB would block the event loop for
milliseconds.
"""
MAX_OPTIONS: Final = 32
"""The most EDNS options that a query may have. About 20 kinds exist."""


class Type(IntEnum):
    A = 1
    NS = 2
    CNAME = 5
    SOA = 6
    PTR = 12
    HINFO = 13
    MX = 15
    TXT = 16
    AAAA = 28
    SRV = 33
    OPT = 41
    SVCB = 64
    HTTPS = 65
    IXFR = 251
    AXFR = 252
    ANY = 255


class Rcode(IntEnum):
    NOERROR = 0
    FORMERR = 1
    SERVFAIL = 2
    NXDOMAIN = 3
    NOTIMP = 4
    REFUSED = 5
    BADVERS = 16


def type_text(qtype: int) -> str:
    return Type(qtype).name if qtype in set(Type) else f"TYPE{qtype}"


class Edns(NamedTuple):
    size: int
    version: int
    do: bool
    has_options: bool = False


class Query:
    __slots__ = ("do", "edns", "flags", "has_options", "ident", "qclass", "qname", "qtype", "question")

    def __init__(self, ident: int, flags: int, question: bytes, edns: Edns | None) -> None:
        at = len(question) - QUESTION_BYTES
        self.ident = ident
        self.flags = flags
        self.edns = edns
        self.question = question
        """The bytes of the question as they were received, because the answer must repeat their letter case
        (DNS 0x20).
        """
        self.qname = question[:at].lower()
        self.qtype = question[at] << 8 | question[at + 1]
        self.qclass = question[at + 2] << 8 | question[at + 3]
        self.do = edns is not None and edns.do
        self.has_options = edns is not None and edns.has_options

    @property
    def udp_limit(self) -> int:
        """The size in bytes of the largest answer that may be sent to this client over UDP."""
        return UDP_PLAIN if self.edns is None else min(max(self.edns.size, UDP_PLAIN), UDP_EDNS)


class Record(NamedTuple):
    """A resource record of class IN. `owner` is its name in wire form, uncompressed and in lower case. `data`
    is in wire form too, such as the four bytes of an A record.
    """

    owner: bytes
    rtype: int
    ttl: int
    data: bytes


class Answer(NamedTuple):
    rcode: Rcode
    aa: bool = False
    answers: tuple[Record, ...] = ()
    authority: tuple[Record, ...] = ()
    additional: tuple[Record, ...] = ()


class Reject(Exception):
    """A message that is answered with the error `rcode` or, if that is None, not at all."""

    def __init__(self, rcode: Rcode | None) -> None:
        super().__init__(rcode)
        self.rcode = rcode


def build_query(qname: bytes, qtype: int, ident: int = 0) -> bytes:
    """Return a query as a client without EDNS sends it."""
    return HEADER.pack(ident, RD, 1, 0, 0, 0) + qname + QUESTION.pack(qtype, CLASS_IN)


def read_header(message: bytes) -> tuple[int, int, int, int, int, int]:
    """Return the id, the flags, and the counts of questions, answers, authority records and additional
    records. The caller has checked that `message` is long enough.
    """
    return dns_header(message) if IS_COMPILED else _unpack_header(message)


def parse_query(message: bytes) -> Query:
    """Parse a query. Raises Reject: without a code if `message` is a response or shorter than a header, with
    NOTIMP for another opcode than QUERY, and with FORMERR if it is malformed or has not exactly one question.
    """
    if len(message) < HEADER_BYTES:
        raise Reject(None)
    ident, flags, questions, answers, authorities, additionals = read_header(message)
    if flags & QR:
        raise Reject(None)
    if flags & OPCODE:
        raise Reject(Rcode.NOTIMP)
    if questions != 1:
        raise Reject(Rcode.FORMERR)
    try:
        return _parse_body(message, ident, flags, answers + authorities, additionals)
    except Malformed as error:
        raise Reject(Rcode.FORMERR) from error


def _parse_body(message: bytes, ident: int, flags: int, others: int, additionals: int) -> Query:
    end = names.end_of(message, HEADER_BYTES) + QUESTION_BYTES
    if end > len(message):
        raise Malformed("dns.question", len(message), low=end)
    return Query(ident, flags, message[HEADER_BYTES:end], _parse_rest(message, end, others, additionals))


def _parse_rest(message: bytes, at: int, others: int, additionals: int) -> Edns | None:
    """Check all records after the question, which begin at the offset `at`, and return the EDNS fields of the
    OPT record if there is one. `others` is the number of answer and authority records.

    Raises Malformed if there are too many records, one is invalid, or bytes follow the last.
    """
    edns = None
    if others + additionals > MAX_RECORDS:
        raise Malformed("dns.rr", others + additionals, high=MAX_RECORDS)
    for index in range(others + additionals):
        owner = at
        at, rtype, rclass, ttl, length = read_rr(message, at)
        if rtype == Type.OPT:
            if edns is not None or message[owner] or index < others:
                raise Malformed("dns.opt", index)
            _check_options(message[at : at + length])
            edns = new_tuple(Edns, (rclass, ttl >> 16 & 0xFF, bool(ttl & DO), length > 0))
        at += length
    if at != len(message):
        raise Malformed("dns.trailer", len(message), high=at)
    return edns


def read_rr(message: bytes, at: int) -> tuple[int, int, int, int, int]:
    """Parse the record at the offset `at`. Return the offset of its data, its type, class and TTL, and the
    length of its data.

    Raises Malformed if its name is invalid or it extends beyond the message.
    """
    at = names.skip(message, at)
    start = at + RR_BYTES
    if start > len(message):
        raise Malformed("dns.rr", len(message), low=start)
    rtype, rclass, ttl, length = dns_record(message, at) if IS_COMPILED else _unpack_record(message, at)
    if start + length > len(message):
        raise Malformed("dns.rdata", len(message), low=start + length)
    return start, rtype, rclass, ttl, length


def _check_options(data: bytes) -> None:
    at = 0
    for _ in range(MAX_OPTIONS):
        if at >= len(data):
            break
        if at + 4 > len(data):
            raise Malformed("dns.option", len(data), low=at + 4)
        at += 4 + U16.unpack_from(data, at + 2)[0]
    if at != len(data):
        raise Malformed("dns.option", len(data), low=at)


def build_reject(message: bytes, rcode: Rcode) -> bytes:
    """Build an error answer to a message that could not be parsed. It consists of a header only."""
    ident, flags = struct.unpack_from("!HH", message)
    return HEADER.pack(ident, QR | flags & (OPCODE | RD) | RA | rcode, 0, 0, 0, 0)


def build_answer(query: Query, answer: Answer, limit: int) -> bytes:
    """Build a message of at most `limit` bytes. If it cannot hold all records, TC is set.

    Additional records may be missing without TC (RFC 2181 section 9).
    """
    opt = build_opt(answer.rcode, do=query.do) if query.edns is not None else b""
    space = limit - HEADER_BYTES - len(query.question) - len(opt)
    flags = QR | query.flags & (RD | CD) | RA | (AA if answer.aa else 0) | answer.rcode & RCODE
    body: list[bytes] = []
    counts = [0, 0, 0]
    for section, records in enumerate([answer.answers, answer.authority, answer.additional]):
        if records:
            fitting = _encoded(records, query.qname, space)
            body += fitting
            counts[section] = len(fitting)
            space -= sum(map(len, fitting))
            if len(fitting) < len(records):
                if section < 2:  # the answer or the authority section
                    flags |= TC
                break
    if opt:
        counts[2] += 1
    head = HEADER.pack(query.ident, flags, 1, *counts)
    return head + query.question + b"".join(body) + opt


def _encoded(records: Iterable[Record], qname: bytes, space: int) -> list[bytes]:
    """Return the first records in wire form, as many as fit into `space` bytes."""
    found = []
    for owner, rtype, ttl, data in records:
        record = names.compress(owner, qname) + RR.pack(rtype, CLASS_IN, ttl, len(data)) + data
        space -= len(record)
        if space < 0:
            break
        found.append(record)
    return found


def build_opt(rcode: int = 0, *, do: bool = False, size: int = UDP_EDNS) -> bytes:
    if rcode <= RCODE and not do and size == UDP_EDNS:
        return _USUAL_OPT
    return names.ROOT + RR.pack(Type.OPT, size, rcode >> 4 << 24 | (DO if do else 0), 0)


_USUAL_OPT: Final = names.ROOT + RR.pack(Type.OPT, UDP_EDNS, 0, 0)
