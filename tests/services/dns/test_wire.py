"""DNS messages in wire format: invalid queries, and header, size and OPT of answers."""

from __future__ import annotations

import struct
from dataclasses import replace

import dns.edns
import dns.exception
import dns.flags
import dns.message
import dns.name
import dns.rcode
import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from juneau.netstack.types import Malformed
from juneau.services.built_in.dns import names
from juneau.services.built_in.dns.message import Reject, build_answer, parse_query
from tests.services.dns.dns_cluster import PODS, SUFFIX, VIEW, DnsCluster, changed, read, rows, slices

WEB = f"web.default.{SUFFIX}"
BIG = f"big.many.{SUFFIX}"


def query(name: str = WEB, rtype: str = "A", **make) -> bytes:
    return dns.message.make_query(name, rtype, **make).to_wire()


def patched(wire: bytes, **fields: int) -> bytes:
    names_ = ("ident", "flags", "qd", "an", "ns", "ar")
    head = dict(zip(names_, struct.unpack_from("!6H", wire), strict=True)) | fields
    return struct.pack("!6H", *head.values()) + wire[12:]


def rcode(wire: bytes) -> str:
    return dns.rcode.to_text(wire[3] & 15)


OPT = b"\0\0\x29\x04\xd0\0\0\0\0\0\0"


# Invalid queries


@pytest.mark.parametrize("size", range(12))
def test_no_answer_to_less_than_a_header(size):
    assert DnsCluster().raw(query()[:size]) is None


def test_no_answer_to_responses():
    assert DnsCluster().raw(patched(query(), flags=0x8100)) is None


@pytest.mark.parametrize("opcode", [1, 2, 4, 5, 15])
def test_other_opcodes_are_notimp(opcode):
    answer = DnsCluster().raw(patched(query(), flags=opcode << 11 | 0x0100))
    assert rcode(answer) == "NOTIMP"
    assert answer[:2] == query()[:2] or answer[2] >> 3 & 15 == opcode


@pytest.mark.parametrize("count", [0, 2, 65535])
def test_anything_but_one_question_is_formerr(count):
    wire = query() if count else query()[:12]
    answer = DnsCluster().raw(patched(wire, qd=count))
    assert (rcode(answer), len(answer)) == ("FORMERR", 12)


BAD_NAMES = {
    "64-byte label": b"\x40" + b"a" * 64 + b"\0",
    "reserved label type": b"\x80\0",
    "pointer to itself": b"\xc0\x0c",
    "forward pointer": b"\xc0\x20",
    "pointer into the header": b"\xc0\x00",
    "label past the end": b"\x3fabc",
    "no root": b"\x03abc",
}


@pytest.mark.parametrize("name", BAD_NAMES.values(), ids=BAD_NAMES)
def test_invalid_names_are_formerr(name):
    wire = patched(query(), ident=0x4142)[:12] + name + b"\0\1\0\1"
    if name.endswith(b"c"):
        wire = wire[:-4]
    answer = DnsCluster().raw(wire)
    assert (rcode(answer), answer[:2]) == ("FORMERR", b"AB")


@pytest.mark.parametrize(("size", "expected"), [(255, "NXDOMAIN"), (256, "FORMERR")])
def test_longest_name(size, expected):
    origin = names.encode("cluster.local")
    label = size - 3 * 64 - len(origin) - 1
    name = (b"\x3f" + b"a" * 63) * 3 + bytes((label,)) + b"a" * label + origin
    assert len(name) == size
    assert rcode(DnsCluster().raw(query()[:12] + name + b"\0\1\0\1")) == expected


@pytest.mark.parametrize(
    ("tail", "additional"),
    [
        (b"x", 0),  # bytes after the message
        (OPT + OPT, 2),
        (OPT[:-1], 1),
        (b"\1a" + OPT, 1),  # an OPT that has a name
        (OPT[:-2] + b"\0\4\0\x0a\0\1", 1),  # an option longer than its OPT
        (OPT[:-2] + b"\0\2\0\x0a", 1),
        (OPT, 2),
    ],
)
def test_bad_additional_section_is_formerr(tail, additional):
    assert rcode(DnsCluster().raw(patched(query() + tail, ar=additional))) == "FORMERR"


EMPTY_RECORD, EMPTY_OPTION = b"\0\0\1\0\1\0\0\0\0\0\0", b"\0\5\0\0"


def opt_with(options: bytes) -> bytes:
    return OPT[:-2] + struct.pack("!H", len(options)) + options


@pytest.mark.parametrize(
    ("tail", "counts"),
    [
        (EMPTY_RECORD * 5_900, {"an": 5_900}),
        (EMPTY_RECORD * 5_900, {"ar": 5_900}),
        (EMPTY_RECORD * 9, {"an": 3, "ns": 3, "ar": 3}),
        (opt_with(EMPTY_OPTION * 16_000), {"ar": 1}),
        (opt_with(EMPTY_OPTION * 33), {"ar": 1}),
        (b"\1a" * 32_000 + EMPTY_RECORD, {"ar": 1}),  # the name of a record is too long
    ],
)
def test_queries_that_are_expensive_to_parse_are_formerr(tail, counts):
    world = DnsCluster()
    assert rcode(world.raw(patched(query() + tail, **counts), tcp=True)) == "FORMERR"
    assert world.events == {"dns.FORMERR": 1}


@pytest.mark.parametrize(
    ("tail", "additional"),
    [
        (EMPTY_RECORD * 7 + OPT, 8),
        (opt_with(EMPTY_OPTION * 32), 1),
        (opt_with(b"\0\x0c\x04\0" + bytes(1024)), 1),  # padding (RFC 7830)
        ((b"\x3f" + b"a" * 63) * 3 + b"\x3d" + b"a" * 61 + EMPTY_RECORD, 1),  # a name of 255 bytes
    ],
)
def test_queries_may_have_some_records_and_options(tail, additional):
    assert rcode(DnsCluster().raw(patched(query() + tail, ar=additional))) == "NOERROR"


def test_opt_outside_the_additional_section_is_formerr():
    assert rcode(DnsCluster().raw(patched(query() + OPT, an=1))) == "FORMERR"


@pytest.mark.parametrize("rdclass", ["CH", "HS", "ANY", "NONE"])
def test_other_classes_are_refused(rdclass):
    assert rcode(DnsCluster().raw(query("version.bind", "TXT", rdclass=rdclass))) == "REFUSED"


@pytest.mark.parametrize("rtype", ["AXFR", "IXFR", "TKEY", "TYPE254"])
def test_zone_transfers_and_other_meta_types_are_refused(rtype):
    assert rcode(DnsCluster().raw(query("cluster.local", rtype))) == "REFUSED"


# EDNS


def test_an_answer_to_a_query_without_opt_has_none():
    assert DnsCluster().ask(WEB).edns == -1


@pytest.mark.parametrize(
    ("name", "rtype"), [(WEB, "A"), (WEB, "MX"), (f"no.default.{SUFFIX}", "A"), (WEB, "AXFR")]
)
def test_an_answer_to_a_query_with_opt_has_one(name, rtype):
    response = DnsCluster().ask(name, rtype, use_edns=0, payload=4096, want_dnssec=True)
    assert (response.edns, response.payload) == (0, 1232)
    assert response.ednsflags & dns.flags.DO
    assert response.options == ()


def test_unknown_options_are_ignored_and_not_echoed():
    options = [dns.edns.GenericOption(65001, b"x" * 20), dns.edns.GenericOption(10, b"12345678")]
    response = DnsCluster().ask(WEB, use_edns=0, options=options)
    assert (rows(response.answer), response.options) == ([f"{WEB} A 10.96.0.10"], ())


def test_edns_version_1_is_badvers():
    message = dns.message.make_query(WEB, "A", use_edns=1)
    response = read(message, DnsCluster().raw(message.to_wire()))
    assert response.rcode() == dns.rcode.BADVERS
    assert (response.edns, response.question) == (0, message.question)
    assert not response.answer


# Sizes


@pytest.mark.parametrize(
    ("payload", "limit"),
    [(None, 512), (0, 512), (511, 512), (600, 600), (1232, 1232), (4096, 1232), (65535, 1232)],
)
def test_udp_answers_respect_the_clients_limit_and_ours(payload, limit):
    world = DnsCluster()
    make = {} if payload is None else {"use_edns": 0, "payload": payload}
    wire = world.raw(query(BIG, **make))
    overhead = 12 + len(names.encode(BIG)) + 4 + (0 if payload is None else 11)
    fit = min(40, (limit - overhead) // 16)
    response = dns.message.from_wire(wire)
    assert len(response.answer[0]) == fit
    assert len(wire) <= limit
    assert bool(response.flags & dns.flags.TC) == (fit < 40)


def test_an_answer_that_fits_exactly_is_not_truncated():
    """With 29 addresses, the answer for this name has 511 bytes; with 30 it has 527."""
    big = replace(VIEW.services["many", "big"], namespace="default")
    pods = [replace(pod, namespace="default") for pod in PODS if pod.namespace == "many"][:30]
    world = DnsCluster(changed(VIEW, big, *pods, *slices([big], pods)))
    name = f"big.default.{SUFFIX}"
    short = dns.message.from_wire(world.raw(query(name)))
    assert (len(short.answer[0]), bool(short.flags & dns.flags.TC)) == (29, True)
    long = world.raw(query(name, use_edns=0, payload=1232))
    assert len(long) == 527 + 11
    assert not dns.message.from_wire(long).flags & dns.flags.TC


def test_glue_that_does_not_fit_is_left_out_without_tc():
    asked = query(f"_pg._tcp.db.default.{SUFFIX}", "SRV")
    world = DnsCluster()
    whole = world.raw(asked)
    assert len(dns.message.from_wire(whole).additional) == 2
    parsed = parse_query(asked)
    answer = world.resolver.local.follow(parsed.qname, parsed.qtype, VIEW.vpcs["alpha"], None)
    assert len(build_answer(parsed, answer, len(whole))) == len(whole)
    for limit in range(len(whole) - 32, len(whole)):
        cut = dns.message.from_wire(build_answer(parsed, answer, limit))
        assert (len(cut.answer[0]), cut.flags & dns.flags.TC) == (2, 0)
        assert len(cut.additional) < 2


# The question section and flags


def test_letter_case_is_ignored_and_copied_to_the_answer():
    for name in ("wEb.DEFAULT.svc.Cluster.LOCAL.", "WEB.default.SVC.cluster.local.", WEB):
        wire = DnsCluster().raw(query(name))
        assert dns.name.from_text(name).to_wire() in wire
        assert str(dns.message.from_wire(wire).answer[0].name) == name


def test_cd_and_rd_are_copied():
    for flags in (0x0000, 0x0100, 0x0010, 0x0110):
        answer = DnsCluster().raw(patched(query(), flags=flags))
        assert struct.unpack_from("!H", answer, 2)[0] & 0x0110 == flags


def test_any_gets_a_small_answer():
    for name in (WEB, "google.com."):
        wire = DnsCluster().raw(query(name, "ANY"))
        assert rows(dns.message.from_wire(wire).answer) == [f'{name} HINFO "RFC8482" ""']
        assert len(wire) <= 100
    assert rcode(DnsCluster().raw(query(f"no.default.{SUFFIX}", "ANY"))) == "NXDOMAIN"


def test_a_dot_inside_a_label_does_not_separate_labels():
    """The single label `web.default` differs from the labels `web` and `default`."""
    wire = query()[:12] + b"\x0bweb.default" + names.encode("svc.cluster.local") + b"\0\1\0\1"
    assert rcode(DnsCluster().raw(wire)) == "NXDOMAIN"
    inside = b"\x15xxxxxxx\x07cluster\x05local\0"  # ends with the bytes of our suffix, but inside a label
    assert inside.endswith(names.encode("cluster.local"))
    assert (
        rcode(DnsCluster().raw(query()[:12] + inside + b"\0\1\0\1")) == "SERVFAIL"
    )  # forwarded, but there is no upstream


def test_names_may_contain_any_bytes():
    wire = query()[:12] + b"\x04\xff\xfe\0." + names.encode("default.svc.cluster.local") + b"\0\1\0\1"
    assert rcode(DnsCluster().raw(wire)) == "NXDOMAIN"


# Random bytes

queries = st.builds(
    lambda name, rtype, edns, size: query(name, rtype, use_edns=edns, payload=size),
    st.sampled_from([WEB, BIG, "cluster.local.", "10.0.96.10.in-addr.arpa.", ".", f"_http._tcp.{WEB}"]),
    st.sampled_from(["A", "SRV", "PTR", "ANY", "SOA", "TXT"]),
    st.sampled_from([-1, 0, 1]),
    st.integers(0, 65535),
)


@st.composite
def damaged(draw):
    wire = bytearray(draw(queries))
    for _ in range(draw(st.integers(1, 4))):
        wire[draw(st.integers(2, len(wire) - 1))] = draw(st.integers(0, 255))
    return bytes(wire[: draw(st.integers(0, len(wire)))] if draw(st.booleans()) else wire)


SHARED = DnsCluster()


@given(st.binary(max_size=600) | queries | damaged(), st.booleans())
@example(b"\0" * 12, False)
def test_any_bytes_are_handled_without_an_exception(wire, tcp):
    answer = SHARED.raw(wire, tcp=tcp)
    is_query = len(wire) >= 12 and not wire[2] & 0x80
    assert (answer is not None) == is_query
    if is_query:
        assert answer[:2] == wire[:2]
        assert answer[2] & 0x80
        dns.message.from_wire(answer)
        assert tcp or len(answer) <= 1232


@given(st.binary(max_size=600) | damaged())
def test_queries_are_parsed_like_dnspython_does(wire):
    """If we accept a query, dnspython finds the same question, type, class and OPT in it."""
    try:
        ours = parse_query(wire)
    except Reject:
        return
    try:
        theirs = dns.message.from_wire(wire)
    except dns.exception.DNSException:
        assert any(wire[6:12]), "dnspython also parses the data of other records, which we ignore"
        return
    (question,) = theirs.question
    assert dns.name.from_wire(ours.question, 0)[0] == question.name
    assert (ours.qtype, ours.qclass) == (question.rdtype, question.rdclass)
    assert (ours.edns is not None) == (theirs.edns >= 0)


name_labels = st.lists(st.binary(min_size=1, max_size=63), max_size=6)


@given(name_labels, name_labels)
def test_compressed_names_can_be_read(labels, other):
    name, qname = names.join(*labels), names.join(*other, *labels[len(labels) // 2 :])
    if max(len(name), len(qname)) > 255:
        return
    message = bytes(12) + qname + names.compress(name, qname)
    assert names.read(message, 12 + len(qname)) == (name, len(message))


def test_a_long_chain_of_pointers_is_refused():
    """Each one is valid, but a hostile upstream could make us follow thousands of them for every record."""

    def chain(count):
        return b"\0" + b"".join((0xC000 | max(0, 2 * n - 1)).to_bytes(2, "big") for n in range(count))

    short = chain(names.MAX_POINTERS)
    assert names.read(short, len(short) - 2) == (b"\0", len(short))
    long = chain(names.MAX_POINTERS + 1)
    with pytest.raises(Malformed, match=r"dns\.pointers: got 33"):
        names.read(long, len(long) - 2)


@given(st.binary(max_size=300), st.integers(0, 300))
def test_reading_a_name_returns_or_raises_malformed(message, at):
    for read_name in (names.read, names.skip):
        try:
            read_name(message, at)
        except Malformed:
            continue
