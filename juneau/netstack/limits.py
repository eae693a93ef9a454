"""Resource limits of one stack. A counter shows each time that a limit took effect."""

from __future__ import annotations

from dataclasses import InitVar, dataclass, field
from typing import TYPE_CHECKING, Any

from juneau.deprecated.members import old_argument, take_old
from juneau.netstack.durations import takes_seconds
from juneau.netstack.given_fields import given_field, records_given
from juneau.netstack.types import MILLISECOND, SECOND, Micros

KIB = 1024
MIB = 1024 * KIB


@takes_seconds(fragment_timeout=MILLISECOND)
@records_given
@dataclass(frozen=True, slots=True)
class Limits:
    """Limits of one stack. The defaults suffice for a busy VPC; nothing is allocated in advance."""

    # TCP
    connections: int = 20_000
    """TCP connections, except those that count for `half_open` or `time_wait`."""
    connections_per_client: int = 10_000
    """The same for one remote address, so that one client cannot exhaust `connections`."""
    half_open: int = 1_024
    """Connections in SYN-RECEIVED after a passive open; above the limit, SYN cookies are used.
    Linux commonly has the same tcp_max_syn_backlog."""
    time_wait: int = 4_096
    """Connections in TIME-WAIT; above the limit, the oldest one is removed."""
    rcv_buffer: int = 1 * MIB
    """Receive buffer of one connection, bytes. A window of 1 MiB allows 1 Gbit/s at an RTT of 8 ms."""
    min_rcv_buffer: int = 4 * KIB
    """Receive buffer of one connection at least, bytes. Once a client holds more than half of what it may
    hold, each of its buffers shrinks to a sixteenth of the rest."""
    buffered_bytes: int = 64 * MIB
    """Received TCP bytes that all connections together hold: unread by the application, or out of order.
    Out-of-order data is dropped once three quarters are in use. The last eighth is a reserve for connections
    that hold little, so that those that are being read make progress."""
    send_queue_bytes: int = 256 * MIB
    """Bytes that services wrote and peers have not acknowledged, all connections together. One client's
    share may not exceed the unused part of this limit, so a single client can use half of it. Above that, its
    connection with the longest send queue is reset. A service that awaits `drain` queues little more than
    1 MiB per connection."""

    # UDP
    udp_sockets: int = 1_024
    udp_socket_bytes: int = 256 * KIB
    """Receive queue of one socket, bytes, with `UDP_OVERHEAD` for each datagram.
    Linux's rmem_default is 208 KiB."""
    udp_bytes: int = 4 * MIB
    """All UDP receive queues together, bytes."""

    # Reassembly, IPv4 and IPv6 together
    fragment_bytes: int = 1 * MIB
    """Fragments of incomplete datagrams, bytes with overhead: enough for 15 datagrams of full size."""
    fragment_datagrams: int = 256
    """Incomplete datagrams held at the same time."""
    fragment_timeout: Micros = 30 * SECOND
    """As for IPv4 in Linux. RFC 1122 3.3.2 asks for 60..120 s, but the delays here are microseconds.
    `fragment_timeout_s` takes it in seconds."""

    # ICMP, separately for each path
    icmp_errors_per_second: int = 100
    icmp_errors_burst: int = 50
    echo_replies_per_second: int = 2_000
    """Higher than the limit for errors, so that a moderately fast `ping -f` gets all its replies."""
    echo_replies_burst: int = 500
    icmp_paths: int = 1_024
    """Paths whose rate is tracked; above the limit, the one that was idle longest is evicted."""

    # Output queue of ICMP and UDP. TCP has none: it creates a packet only when it can be sent.
    output_packets: int = 4_096
    output_bytes: int = 8 * MIB

    # TCP again: positional arguments keep their meaning
    buffered_bytes_per_client: int = 0
    """The part of `buffered_bytes` that one remote address may hold; 0: all that the others leave."""
    max_buffer: int = 0
    """Receive and send buffer of a connection grow up to this size as its path needs; 0: they do not grow."""
    send_queue_resets: bool = True
    """False: `send_queue_bytes` resets no connection. Instead the send buffers shrink as it is used up, so
    that writers wait in `drain`."""
    tls_connections: int = 0
    """Connections on which asyncio's TLS runs, from the start of its handshake; further ones are reset. An
    idle one takes 24 to 37 KiB, and its buffers never exceed a few records. 0: as many as `connections`."""

    if TYPE_CHECKING:  # `takes_seconds` adds them
        fragment_timeout_s: float = field(default=0, kw_only=True)

    _given: tuple[str, ...] = given_field()

    # Names of earlier releases
    unsent_bytes: InitVar[Any] = old_argument("send_queue_bytes")

    def __post_init__(self, unsent_bytes: Any) -> None:
        take_old(self, unsent_bytes=unsent_bytes)
