"""Compiled code reads the same fields from headers as `struct` does."""

from hypothesis import given
from hypothesis import strategies as st

from juneau.netstack.wire import fields, ipv4, tcp


@given(st.binary(min_size=32, max_size=32))
def test_fields_are_those_of_struct(data: bytes) -> None:
    assert fields.ipv4_header(data) == ipv4.HEADER.unpack_from(data)
    assert fields.tcp_header(data) == tcp.HEADER.unpack_from(data)
    assert fields.timestamp_words(data, 20) == tcp.TIMESTAMP_WORDS.unpack_from(data, 20)


def test_the_module_detects_whether_it_is_compiled() -> None:
    assert fields.__file__.endswith(".so") == fields.IS_COMPILED
