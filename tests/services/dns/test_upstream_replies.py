"""Replies of upstream servers that are forged or malformed in one field."""

from __future__ import annotations

import struct

import pytest

from juneau.netstack.types import Malformed
from juneau.services.built_in.dns.message import parse_query
from juneau.services.built_in.dns.upstream_replies import matches, parse_reply

QUESTION = b"\1a\7example\0\0\1\0\1"
IDENT, REPLY, SERVFAIL, NXDOMAIN = 7, 0x8180, 2, 3


def header(flags: int, questions: int, authorities: int = 0, ident: int = IDENT) -> bytes:
    return struct.pack("!6H", ident, flags, questions, 0, authorities, 0)


QUERY = parse_query(header(0x0100, 1) + QUESTION)


@pytest.mark.parametrize("padding", [b"", bytes(100)], ids=["short", "long"])
def test_a_reply_without_a_question_is_accepted_only_as_an_error(padding: bytes):
    assert matches(header(REPLY | SERVFAIL, 0) + padding, QUERY, IDENT)
    assert not matches(header(REPLY, 0) + padding, QUERY, IDENT)
    assert not matches(header(REPLY | SERVFAIL, 0, ident=IDENT + 1) + padding, QUERY, IDENT)


def test_an_soa_record_must_end_with_its_minimum():
    def negative(extra: bytes) -> bytes:
        data = b"\0\0" + struct.pack("!5I", 1, 2, 3, 4, 30) + extra
        record = b"\0" + struct.pack("!HHIH", 6, 1, 300, len(data)) + data
        return header(REPLY | NXDOMAIN, 1, authorities=1) + QUESTION + record

    assert parse_reply(negative(b""), QUERY).negative_ttl == 30
    with pytest.raises(Malformed, match=r"dns\.soa"):
        parse_reply(negative(b"\xff" * 4), QUERY)
