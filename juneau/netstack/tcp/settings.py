"""Settings of TCP. Protocol constants are defined where they are used; quotas are in `limits`.

The defaults suit a virtual link with a latency of microseconds; `juneau.netstack.tunnel_defaults` has those
for other links. Test suites written for Linux or FreeBSD run with other values (see
`juneau/testing/packetdrill/platform_profiles.py`), which make the stack behave like that system.
"""

from __future__ import annotations

from dataclasses import InitVar, dataclass, field
from typing import TYPE_CHECKING, Any, Literal, NamedTuple

from juneau.deprecated.adapters import TcpSettingsOrder
from juneau.deprecated.members import old_argument, take_old
from juneau.netstack.durations import takes_seconds
from juneau.netstack.given_fields import given_field, records_given
from juneau.netstack.types import MILLISECOND, SECOND, Micros
from juneau.netstack.wire.tcp import OptionStyle


class Keepalive(NamedTuple):
    """Values of SO_KEEPALIVE, TCP_KEEPIDLE, TCP_KEEPINTVL and TCP_KEEPCNT."""

    on: bool
    idle: Micros
    interval: Micros
    probes: int


@takes_seconds(
    user_timeout=MILLISECOND,
    keepalive_idle=10 * MILLISECOND,
    keepalive_interval=MILLISECOND,
    delayed_ack=10,
    rto_initial=MILLISECOND,
    rto_min=MILLISECOND,
    rto_margin=1,
    rto_max=MILLISECOND,
    tlp_min=10,
    tlp_max_ack_delay=10,
    time_wait=MILLISECOND,
    fin_wait_2=MILLISECOND,
    challenge_ack_window=MILLISECOND,
)
@records_given
@dataclass(frozen=True, slots=True)
class TcpSettings(TcpSettingsOrder):
    """Times are in microseconds and sizes in bytes, unless a docstring names another unit.

    Each time can be given in seconds instead, under its name with `_s`: `user_timeout_s=30`.

    A GSO packet is one buffer of up to 64 KiB that the kernel splits into segments.
    """

    # --- what applications set ---
    congestion_control: str = "cubic"
    """A key of `congestion.ALGORITHMS`."""
    rcv_buf: int = 0
    """Size of the receive buffer; 0: `Limits.rcv_buffer`, which may grow to `Limits.max_buffer`."""
    mss: int | None = None
    """MSS to offer and largest to send (TCP_MAXSEG); None: link MTU - 40, in IPv6 - 60 (RFC 9293 3.7.1)."""
    nodelay: bool = True
    """Turn off the Nagle algorithm. asyncio sets TCP_NODELAY on every TCP socket too."""
    ecn: Literal["off", "passive", "active"] = "off"
    """RFC 3168. "passive" accepts ECN if the peer offers it. Off, as a virtual link never marks packets."""
    user_timeout: Micros = 0
    """Longest time that data may stay unacknowledged (RFC 5482); 0: only `data_retries` applies.
    No connection would survive a value below a millisecond, so that warns, and means `rto_min`."""
    syn_retries: int = 6
    """Retransmissions of a SYN: about 127 s in all (Linux's tcp_syn_retries)."""
    data_retries: int = 15
    """Retransmissions of data: about 9 minutes in all with `rto_min` 200 ms and `rto_max` 60 s (Linux's
    tcp_retries2)."""
    keepalive: bool = False
    """Off by default (RFC 9293 MUST-25)."""
    keepalive_idle: Micros = 7_200 * SECOND
    """Idle time before the first probe, by default at least two hours (RFC 9293 MUST-28)."""
    keepalive_interval: Micros = 75 * SECOND
    keepalive_probes: int = 9

    # --- tuning: options and headers ---
    sack: bool = True
    """RFC 2018."""
    timestamps: bool = True
    """RFC 7323: RTT of retransmissions, PAWS and TIME-WAIT reuse, for 12 bytes per segment."""
    window_scaling: bool = True
    ttl: int = 64
    dscp: int = 0
    ephemeral_low: int = 32_768
    ephemeral_high: int = 60_999
    """Linux's ip_local_port_range."""

    # --- tuning: ACKs and loss recovery ---
    delayed_ack: Micros = 10 * MILLISECOND
    """Longest delay of an ACK, for which a peer with Nagle may wait. RFC 9293 MUST-40: less than 500 ms."""
    ack_every: int = 2
    """An ACK is sent after this many full-sized segments (RFC 9293 SHLD-19). 1: no ACK is delayed."""
    ooo_ranges: int = 512
    """Most separate ranges in the out-of-order queue; a 1 MiB window with 5 % loss has about 40."""
    initial_cwnd: int = 10
    """Initial congestion window in segments (RFC 6928)."""
    slow_start_after_idle: bool = False
    """Reduce cwnd to the restart window after an idle period (RFC 5681 4.1). Off, because the capacity of a
    Pod's link does not change."""
    hystart: bool = False
    """End slow start when the RTT rises, before the path's queue overflows (HyStart++, RFC 9406)."""
    mtu_fallback: bool = False
    """Try smaller segments after repeated timeouts: the path may drop large packets without an ICMP error."""
    rto_initial: Micros = 1 * SECOND
    """RFC 6298 2.1."""
    rto_min: Micros = 200 * MILLISECOND
    """RFC 6298 2.4 says 1 s. Linux's 200 ms is enough for its delayed ACK (40 ms) and a busy machine."""
    rto_margin: Micros = 0
    """Least difference between RTO and smoothed RTT: RFC 6298's G. Linux uses its `rto_min`."""
    rto_max: Micros = 60 * SECOND
    """RFC 6298 2.5 requires at least 60 s."""
    tlp: bool = True
    """Tail loss probe (RFC 8985 section 7)."""
    tlp_min: Micros = 10 * MILLISECOND
    """Shortest probe timeout. The RFC's 2 RTT can be 100 us here, but an event loop replies later."""
    tlp_max_ack_delay: Micros = 50 * MILLISECOND
    """WCDelAckT of RFC 8985 7.2, which says 200 ms. Linux Pods delay an ACK by 40 ms at most."""
    tso_defer: bool = True
    """While the window allows only a small GSO packet, wait for the next ACKs to open it further."""

    # --- tuning: opening and closing ---
    synack_retries: int = 5
    """Retransmissions of a SYN-ACK: about 63 s in all (Linux's tcp_synack_retries)."""
    orphan_retries: int = 8
    """The same after the application has closed the connection (Linux's tcp_orphan_retries)."""
    time_wait: Micros = 60 * SECOND
    """2 MSL with an MSL of 30 s, as on Linux. RFC 9293 has an MSL of 2 minutes."""
    time_wait_reuse: bool = True
    """Let a SYN that is newer than the old connection open a new one on a 4-tuple in TIME-WAIT (RFC 6191)."""
    fin_wait_2: Micros = 60 * SECOND
    """Longest time in FIN-WAIT-2 once the application closed the connection (Linux's tcp_fin_timeout)."""

    # --- tuning: defence ---
    syn_cookies: bool = True
    """Send SYN cookies while the SYN queue is full."""
    min_mss: int = 48
    """Smallest MSS used, whatever the peer offers: tiny segments are an attack (Linux's tcp_min_snd_mss)."""
    min_pmtu: int = 552
    """Smallest IPv4 path MTU that ICMP can set (RFC 5927 section 7; Linux's min_pmtu). IPv6 has 1280."""
    challenge_acks: int = 10
    """Most challenge ACKs per connection in each `challenge_ack_window` (RFC 5961 section 7)."""
    challenge_ack_window: Micros = 5 * SECOND
    rst_per_second: int = 1_000
    """Most RSTs per second in reply to unacceptable segments (RFC 9293 3.10.7.1), on all paths."""

    # --- to imitate other systems, and older RFCs ---
    syn_option_style: OptionStyle = "linux"
    wscale: int | None = None
    """Window scale shift to offer; None: the smallest with which all of `rcv_buf` can be advertised."""
    initial_window: int | None = None
    """Largest window advertised in a SYN or SYN-ACK; None: the buffer size, up to 65535."""
    default_mss: int = 536
    """MSS used if an IPv4 peer offers none (RFC 9293 MUST-15)."""
    default_mss_ipv6: int = 1_220
    """As `default_mss`, for an IPv6 peer."""
    quickack: int = 0
    """The first `quickack` bytes of a connection are acknowledged without delay."""
    sws_bytes: int | None = None
    """Smallest step by which the right edge of the receive window moves; None: min(MSS, half the buffer), as
    in RFC 9293 3.8.6.2.2. FreeBSD has no smallest step."""
    update_fraction: int = 2
    """A read sends a window update if it opened 1/`update_fraction` of the buffer or doubled the window."""
    ack_any_size: bool = False
    """Acknowledge every second segment at once, however small it is, as BSDs do."""
    accept_up_to_buffer: bool = False
    """Without window scaling, accept segments that fit into the buffer even if they are beyond the advertised
    window, which is at most 65,535 bytes. FreeBSD does so."""
    tolerate_missing_timestamps: bool = False
    """Accept segments without the negotiated timestamp option, as Linux does; RFC 7323 3.2 drops them."""
    push_segments: int = 0
    """Set PSH on every n-th full segment of those sent together; 0: only at the end of the send queue. Linux
    sets it on each GSO packet, for GRO at the receiver; at moderate rates a GSO packet has two segments."""
    time_wait_ignores_rst: bool = False
    """Ignore a RST in TIME-WAIT, against TIME-WAIT assassination (RFC 1337). RFC 9293 3.10.7.4 accepts it."""
    repeat_fin: bool = False
    """Set FIN in further ACKs until the peer has acknowledged our FIN, as BSDs do."""
    rst_on_unread_close: bool = True
    """Send a RST if the application closes with unread data (RFC 9293 3.10.4, RFC 2525 2.17)."""
    challenge_rst: bool = True
    """RFC 5961 section 3. False: any RST in the window resets the connection (RFC 793)."""
    challenge_syn: bool = True
    """RFC 5961 section 4. False: any SYN in the window resets the connection (RFC 793)."""
    drop_syn_fin: bool = True
    """Drop a SYN that also has FIN: only port scanners send it. False: ignore the FIN."""

    if TYPE_CHECKING:  # `takes_seconds` adds them
        user_timeout_s: float = field(default=0, kw_only=True)
        keepalive_idle_s: float = field(default=0, kw_only=True)
        keepalive_interval_s: float = field(default=0, kw_only=True)
        delayed_ack_s: float = field(default=0, kw_only=True)
        rto_initial_s: float = field(default=0, kw_only=True)
        rto_min_s: float = field(default=0, kw_only=True)
        rto_margin_s: float = field(default=0, kw_only=True)
        rto_max_s: float = field(default=0, kw_only=True)
        tlp_min_s: float = field(default=0, kw_only=True)
        tlp_max_ack_delay_s: float = field(default=0, kw_only=True)
        time_wait_s: float = field(default=0, kw_only=True)
        fin_wait_2_s: float = field(default=0, kw_only=True)
        challenge_ack_window_s: float = field(default=0, kw_only=True)

    _given: tuple[str, ...] = given_field()

    # Names of earlier releases
    judge_by_buffer: InitVar[Any] = old_argument("accept_up_to_buffer")
    rack: InitVar[Any] = old_argument("nothing: it is always on", property(lambda _: True))
    limited_transmit: InitVar[Any] = old_argument("nothing: it is always on", property(lambda _: True))

    def __post_init__(self, judge_by_buffer: Any, rack: Any, limited_transmit: Any) -> None:
        take_old(self, judge_by_buffer=judge_by_buffer, rack=rack, limited_transmit=limited_transmit)
        if 0 < self.user_timeout < MILLISECOND:
            object.__setattr__(self, "user_timeout", self.rto_min)
