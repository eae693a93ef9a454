"""Settings of the syslog service."""

from __future__ import annotations

import re
import ssl
from collections.abc import Iterator
from functools import lru_cache
from typing import Annotated, Final, Literal, NamedTuple, Self, TypeAlias

from pydantic import AfterValidator, Field, model_validator

from juneau.model.virtual_service_settings import ServiceSettings

PORT: Final = 514
TLS_PORT: Final = 6514
MAX_MESSAGE_BYTES: Final = 2**16
_DEFAULT_SINK: Final = "tcp://127.0.0.1:514"
_URL: Final = r"(tcp|tls|udp)://((?:[\w-]{1,63}\.)*[\w-]{1,63}\.?|\[[0-9a-fA-F:]{2,39}\])(?::(\d{1,5}))?"


class Sink(NamedTuple):
    scheme: str
    host: str
    port: int


def parse_sink(text: str) -> Sink:
    """Parse a URL such as `tls://logs.example.com:6514`. The port defaults to 6514 for `tls`, and to 514 for
    `tcp` and `udp`. Raises ValueError for another scheme, or an invalid host or port.
    """
    found = re.fullmatch(_URL, text, re.ASCII)
    if found:
        scheme, host, port = found.groups()
        default_port = TLS_PORT if scheme == "tls" else PORT
        number = int(port) if port else default_port
        if 0 < number < 65536:
            return Sink(scheme, host.strip("[]"), number)
    raise ValueError(f"{text!r}: allowed tcp://, tls:// or udp:// with HOST or HOST:PORT")


def _sink(text: str) -> str:
    parse_sink(text)
    return text


@lru_cache  # nodes read the settings again after each change of the cluster
def _authorities(text: str) -> str:
    if "PRIVATE KEY" in text:
        raise ValueError("contains a private key (remove it: whoever can read this object would get it)")
    try:
        if text:
            ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).load_verify_locations(cadata=text)
    except (ssl.SSLError, TypeError):
        raise ValueError("allowed certificates as PEM text (-----BEGIN CERTIFICATE-----…)") from None
    return text


def _directory(text: str) -> str:
    if text and not re.fullmatch(r"[a-z0-9][a-z0-9.-]{0,252}", text):
        raise ValueError("allowed the name of a directory, of lower case letters, digits, '-' and '.'")
    return text


Certificate: TypeAlias = Annotated[str, AfterValidator(_directory)]


class SyslogSettings(ServiceSettings):
    enabled: bool = False
    """Whether Pods can send messages to `.3` of their Subnet. New Pods get that address in SYSLOG_HOST."""
    sink: Annotated[str, AfterValidator(_sink)] = _DEFAULT_SINK
    """The server that gets the messages from the node: tcp://, tls:// or udp:// with HOST or HOST:PORT."""
    sink_framing: Literal["OctetCounting", "Lines"] = "OctetCounting"
    """How a TCP or TLS sink finds the end of a message: by a length in front of it, or by a line end."""
    sink_ca: Annotated[str, Field(max_length=2**15), AfterValidator(_authorities)] = ""
    """The CAs that may have signed the sink's certificate, as PEM text. Default: the system's."""
    sink_client_certificate: Certificate = ""
    """The client certificate for a sink that requires one: a directory in /etc/juneau/tls of the node."""
    certificate: Certificate = "syslog"
    """The certificate that Pods see at port 6514: a directory in /etc/juneau/tls of the node."""
    queue_messages: Annotated[int, Field(ge=100, le=1_000_000)] = 50_000
    """Messages of a Subnet that may wait for the sink on each node. Above that, the oldest are dropped."""
    queue_bytes: Annotated[int, Field(ge=2**17, le=2**27)] = 2**23
    """Bytes of a Subnet's messages that may wait for the sink on each node."""
    messages_per_second: Annotated[int, Field(ge=1, le=1_000_000)] = 2000
    """Messages that a Pod may send each second. Above that, TCP clients have to wait, and datagrams are
    dropped."""
    bytes_per_second: Annotated[int, Field(ge=1024, le=2**30)] = 2**20
    """Bytes that a Pod may send each second."""
    max_message_bytes: Annotated[int, Field(ge=480, le=MAX_MESSAGE_BYTES)] = MAX_MESSAGE_BYTES
    """Longer messages are truncated."""

    def named_servers(self) -> Iterator[tuple[str, str, int]]:
        if self.sink != _DEFAULT_SINK:
            _, host, port = parse_sink(self.sink)
            yield "sink", host, port

    @model_validator(mode="after")
    def _needs_tls(self) -> Self:
        if (self.sink_ca or self.sink_client_certificate) and not self.sink.startswith("tls:"):
            raise ValueError(f"sinkCa and sinkClientCertificate need a sink with tls://, not {self.sink}")
        return self
