"""Scripts over IPv6: the choice of the family, addresses, and ICMPv6."""

from __future__ import annotations

import pytest

from juneau.testing.packetdrill import run_text

ACCEPT = """
    0 socket(..., SOCK_STREAM, IPPROTO_TCP) = 3
   +0 bind(3, ..., ...) = 0
   +0 listen(3, 1) = 0
   +0 < S 0:0(0) win 10000 <mss 1460>
   +0 > S. 0:0(0) ack 1 <mss {mss}>
  +.1 < . 1:1(0) ack 1 win 10000
   +0 accept(3, ..., ...) = 4
   +0 getsockopt(4, SOL_TCP, TCP_MAXSEG, [{mss}], [4]) = 0
"""


@pytest.mark.parametrize(
    ("options", "default", "mss"),
    [
        ("--ip_version=ipv6", "ipv4", 1440),
        ("", "ipv6", 1440),
        ("--ip_version=ipv4", "ipv6", 1460),
        ("--ip_version=ipv4-mapped-ipv6", "ipv6", 1460),
        ('--local_ip=fd3d::1 --remote_ip="2001:db8::9/64"', "ipv6", 1440),
    ],
)
def test_the_script_or_the_caller_selects_the_family(options: str, default: str, mss: int):
    result = run_text(options + ACCEPT.format(mss=mss), ip_version=default)
    assert result.passed, result.diff()


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ("--ip_version=ipv5", "allowed ipv4, ipv4-mapped-ipv6, ipv6"),
        ("--local_ip=fd00::1", "does not match --ip_version=ipv4"),
        ("--remote_ip=nowhere", "is not an IPv4 address"),
    ],
)
def test_invalid_options(options: str, message: str):
    result = run_text(options + ACCEPT.format(mss=1460))
    assert (result.status, message in result.what) == ("error", True)


def test_packet_too_big():
    script = """
       +0 write(4, ..., 1440) = 1440
       +0 > (hlim 64, class 0) P. 1:1441(1440) ack 1
     +.01 < icmp packet_too_big mtu 1280 [1:1441(1440)]
       +0 > . 1:1221(1220) ack 1
    """
    result = run_text(ACCEPT.format(mss=1440) + script, ip_version="ipv6")
    assert result.passed, result.diff()


def test_port_unreachable_for_an_explicit_address():
    script = """
      0 socket(AF_INET6, SOCK_STREAM, IPPROTO_TCP) = 3
     +0...0.1 connect(3, {sa_family=AF_INET6, sin6_port=htons(80), sin6_addr=inet_pton("2001:db8::1")}, ...)
            = -1 ECONNREFUSED (Connection refused)
     +0 > S 0:0(0) <...>
    +.1 < icmp unreachable port_unreachable [0:0(0)]
    """
    result = run_text(script, ip_version="ipv6")
    assert result.passed, result.diff()
