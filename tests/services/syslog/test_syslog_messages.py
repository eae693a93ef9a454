"""Formats, framings and settings of syslog."""

from __future__ import annotations

import re

import pytest
from hypothesis import given
from hypothesis import strategies as st

from juneau.model.virtual_service_settings import InvalidSettings, read
from juneau.services.built_in.syslog.framing import FrameSplitter
from juneau.services.built_in.syslog.message_normalization import Origin, with_origin
from juneau.services.built_in.syslog.settings import SyslogSettings, parse_sink

ORIGIN = Origin("blue", "front", "shop", "web", "10.80.0.10", "n1")
ELEMENT = b'[vpc@32473 vpc="blue" subnet="front" ns="shop" pod="web" ip="10.80.0.10" node="n1" seq="7"]'
NOW = rb"\d{4}-\S+\+00:00"


def convert(data: bytes) -> tuple[bytes, bool]:
    message, is_valid = with_origin(data, ORIGIN, 7, is_cut=False)
    return re.sub(NOW, b"NOW", message.replace(ELEMENT, b"[ORIGIN]")), is_valid


@pytest.mark.parametrize(
    ("sent", "expected"),
    [
        (b"<0>1 - - - - - -", b"<0>1 - - - - - [ORIGIN]"),
        (
            b"<191>1 2024-02-29T23:59:59.123456-07:00 h a 1 m - \xef\xbb\xbfa\nb",
            b"<191>1 2024-02-29T23:59:59.123456-07:00 h a 1 m [ORIGIN] \xef\xbb\xbfa\nb",
        ),
        (rb'<1>1 - h a - - [a b="\"\\\]"][c] [d]', rb'<1>1 - h a - - [ORIGIN][a b="\"\\\]"][c] [d]'),
        (b'<1>1 - h a - - [VPC@32473 vpc="x"]', b'<1>1 - h a - - [ORIGIN][pod@32473 vpc="x"]'),
        (b"<34>Oct  1 22:14:15 h su[9]: no", b"<34>1 NOW web su 9 - [ORIGIN] Oct  1 22:14:15 h su[9]: no"),
        (b"<34>Oct 11 22:14:15 su: no: x", b"<34>1 NOW web su - - [ORIGIN] Oct 11 22:14:15 su: no: x"),
        (b"<14>only text", b"<14>1 NOW web - - - [ORIGIN] only text"),
    ],
)
def test_the_origin_is_added(sent: bytes, expected: bytes):
    assert convert(sent) == (expected, True)


@pytest.mark.parametrize(
    "sent",
    [
        b"no priority",
        b"<192>too high",
        b"<013>leading zero",
        b"<13>1 2024-13-01T00:00:00Z - - - - -",
        b"<13>1 2024-01-01T00:00:00.1234567Z - - - - -",
        b"<13>1 - - " + b"a" * 49 + b" - - -",
        b'<13>1 - - - - - [a b="open]',
        b"<13>1 - - - - - [a]text",
        b"<13>1 - - - -",
        # With these two, rsyslog would not find the origin.
        rb"<13>1 - - - - - [a\] text",
        b"<13>1 2100-01-01T00:00:00Z - - - - -",
    ],
)
def test_a_wrong_message_becomes_text(sent: bytes):
    assert convert(sent) == (b"<13>1 NOW web - - - [ORIGIN] " + sent.removeprefix(b"<13>"), False)


PIECES = [
    b"<13>",
    b"1 ",
    b"- ",
    b"<1>1 - - - - - ",
    b"[",
    b"]",
    b'"',
    b"\\",
    b"\n",
    b"Vpc",
    b"@32473",
    ELEMENT,
]


@given(st.lists(st.sampled_from(PIECES) | st.binary(max_size=3)).map(b"".join))
def test_a_pod_cannot_forge_or_hide_its_origin(sent: bytes):
    message, _ = with_origin(sent, ORIGIN, 7, is_cut=False)
    assert message.split(b" ", 6)[6].startswith(ELEMENT)
    assert message.lower().count(b"vpc@32473") == 1


COUNTED = st.binary(min_size=1, max_size=60).map(lambda text: (b"%d %b" % (len(text), text), text))
LINES = st.builds(
    lambda start, size, end: (start + b"x" * size + end, start + b"x" * size),
    st.sampled_from([b"<13>", b"", b"000002 ab", b"12", b"20240101 "]),
    st.integers(0, 60),
    st.sampled_from([b"\n", b"\0"]),
)


@given(st.lists(COUNTED | LINES), st.integers(1, 100))
def test_each_message_has_its_own_framing(sent: list[tuple[bytes, bytes]], step: int):
    stream, frames, found = b"".join(frame for frame, _ in sent), FrameSplitter(keep=12), list[bytes]()
    for start in range(0, len(stream), step):
        frames.feed(stream[start : start + step])
        found += iter(frames.take, None)
    assert found == [text[:12] for _, text in sent]
    assert not frames


@pytest.mark.parametrize("length", [b"", b"9999999 "])
def test_an_endless_message_takes_little_memory(length: bytes):
    frames = FrameSplitter(keep=12)
    frames.feed(length + b"x" * 1000)
    assert frames.take() is None
    assert frames.rest() == (b"x" * 12, bool(length))


def test_sinks_have_default_ports():
    assert parse_sink("tls://logs.example") == ("tls", "logs.example", 6514)
    assert parse_sink("udp://192.0.2.1") == ("udp", "192.0.2.1", 514)
    assert parse_sink("tcp://[2001:db8::1]:601") == ("tcp", "2001:db8::1", 601)


@pytest.mark.parametrize(
    ("field", "value", "error"),
    [
        *(("sink", url, "allowed tcp://") for url in ("logs", "tcp://a..b", "tcp://a:0", "tcp://me:pw@a")),
        ("certificate", "../../kubernetes/pki", "name of a directory"),
        ("sinkCa", "-----BEGIN EC PRIVATE KEY-----", "contains a private key"),
        ("sinkCa", "/etc/ca.crt", "PEM text"),
        ("sinkClientCertificate", "client", "need a sink with tls://"),
    ],
)
def test_wrong_settings_are_refused(field: str, value: str, error: str):
    with pytest.raises(InvalidSettings, match=error):
        read(SyslogSettings, {field: value})
