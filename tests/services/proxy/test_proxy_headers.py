"""Headers that the proxy and its peer could read in two ways, or that cost too much, are refused."""

from __future__ import annotations

import pytest

from juneau.services.built_in.proxy.message import MAX_FIELDS, Request, Response


@pytest.mark.parametrize("name", ["Connection", "TE"])
def test_the_values_of_a_list_field_have_a_limit(name: str):
    def request(values: int) -> Request:
        return Request(
            f"GET http://a/ HTTP/1.1\r\nHost: a\r\n{name}: {','.join('x' * values)}\r\n\r\n".encode()
        )

    assert request(MAX_FIELDS).method == b"GET"
    with pytest.raises(ValueError, match=f"too many values in {name.lower()}"):
        request(MAX_FIELDS + 1)


@pytest.mark.parametrize("line", [b"GET  http://a/ HTTP/1.1", b"\r\nGET http://a/ HTTP/1.1"])
def test_a_request_line_that_only_a_lenient_parser_accepts(line: bytes):
    with pytest.raises(ValueError, match="the first line must be METHOD URL"):
        Request(line + b"\r\nHost: a\r\n\r\n")


@pytest.mark.parametrize("value", [b"-1", b"1, 2", b"1" * 11])
def test_max_forwards_must_be_one_number(value: bytes):
    with pytest.raises(ValueError, match="Max-Forwards must be a number"):
        Request(b"TRACE http://a/ HTTP/1.1\r\nHost: a\r\nMax-Forwards: %s\r\n\r\n" % value)


def test_a_server_cannot_switch_protocols():
    with pytest.raises(ValueError, match="has not asked for another protocol"):
        Response(b"HTTP/1.1 101 Switching Protocols\r\nConnection: upgrade\r\nUpgrade: websocket\r\n\r\n")
