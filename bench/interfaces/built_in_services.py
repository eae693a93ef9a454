"""The rows of the HTTP proxy, syslog and NTP.

The peers run in the benchmark's namespace, in which a lab's built-in services open their sockets too. So both
sides reach the same upstream server, and each has its client behind a veth.
"""

from __future__ import annotations

import json
import os
import shutil
import socket
import statistics
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

from bench.interfaces import Measure, Row, Rows, cpu_during
from bench.model import BenchError, Settings, cpu_s_of, run
from bench.netns import HOST, VethEnd, add_veth, ip, namespace, within
from bench.peers.juneau import VIP, lab, node_pids
from bench.peers.process import installed, listens, serving
from juneau.lab.network import namespaces
from juneau.lab.state import find_pod
from juneau.node.networking.netns import run_inside
from juneau.services.built_in.ntp import service as ntp_service

_PINNED: Final = Settings(busy_poll=False)
_PEER_ADDRESS: Final = "10.81.0.3"
_UPSTREAM: Final = "192.168.77.10"
_NAME: Final = "api.example.com"
_SINK_PORT: Final = 5140
_TIMEOUT_S: Final = 30
_MANIFESTS: Final = """
apiVersion: juneau.loutres.me/v1alpha1
kind: Vpc
metadata: {{name: bench}}
spec: {{virtualServices: {settings}}}
---
apiVersion: juneau.loutres.me/v1alpha1
kind: Subnet
metadata: {{name: bench}}
spec: {{vpc: bench, cidr: 10.80.0.0/24}}
---
apiVersion: juneau.loutres.me/v1alpha1
kind: DNSZone
metadata: {{name: example}}
spec: {{vpc: bench, domain: example.com}}
---
apiVersion: juneau.loutres.me/v1alpha1
kind: DNSRecord
metadata: {{name: api}}
spec: {{zone: example, name: api, type: A, sources: [{{ip: {upstream}}}]}}
---
apiVersion: v1
kind: Pod
metadata: {{name: client, annotations: {{juneau.loutres.me/subnet: bench}}}}
spec: {{containers: [{{name: idle, image: none, command: [sleep, infinity]}}]}}
"""
_NGINX: Final = """
daemon off; master_process off; pid nginx.pid; events {}
http {
  access_log off; keepalive_requests 1000000; client_body_temp_path t; proxy_temp_path t;
  fastcgi_temp_path t; uwsgi_temp_path t; scgi_temp_path t;
  server { listen 80; root .; }
}
"""
_SQUID: Final = """
http_port {address}:3128
hosts_file {folder}/hosts
acl allowed dstdomain -n {names}
http_access allow allowed
http_access deny all
cache deny all
cache_mem 0
access_log none
cache_log /dev/null
pid_filename none
pinger_enable off
dns_nameservers 127.0.0.1
visible_hostname bench
shutdown_lifetime 0 seconds
"""
_RSYSLOG: Final = f"""
module(load="imudp")
module(load="imptcp")
input(type="imudp" address="{_PEER_ADDRESS}" port="514")
input(type="imptcp" address="{_PEER_ADDRESS}" port="514")
global(net.enableDNS="off")
action(type="omfwd" target="127.0.0.1" port="{_SINK_PORT + 1}" protocol="tcp"
       tcp_framing="octet-counted" template="RSYSLOG_SyslogProtocol23Format")
"""


class Side(NamedTuple):
    pid: int
    address: str
    client_netns: str

    def connect(self, kind: socket.SocketKind, port: int) -> socket.socket:
        sock = run_inside(namespaces.path(self.client_netns), partial(socket.socket, type=kind))
        sock.settimeout(_TIMEOUT_S)
        sock.connect((self.address, port))
        return sock


@contextmanager
def _built_in(folder: Path, service: str, settings: Mapping[str, object]) -> Iterator[Side]:
    text = json.dumps({service: {"enabled": True, **settings}})
    (folder / "lab.yaml").write_text(_MANIFESTS.format(settings=text, upstream=_UPSTREAM))
    with lab(_PINNED, folder / "lab.yaml", []) as up:
        yield Side(node_pids(up)[1], VIP, find_pod(up, "client").netns)


@contextmanager
def _linked(what: str, near: str, far: str) -> Iterator[str]:
    """Yield a namespace with the address `far`, which a veth joins to the benchmark's address `near`."""
    with namespace(what) as netns:
        add_veth(VethEnd(what, HOST, f"{near}/24"), VethEnd("eth0", netns, f"{far}/24"))
        try:
            yield netns
        finally:
            ip(HOST, f"link del {what}")  # a namespace goes away later, but the next row needs the name


@contextmanager
def _peer(command: Sequence[str], port: int) -> Iterator[Side]:
    with (
        _linked("client", _PEER_ADDRESS, "10.81.0.10") as client,
        serving([*_PINNED.server(), *command]) as server,
    ):
        server.until(lambda: listens(port))
        yield Side(server.pid, _PEER_ADDRESS, client)


@contextmanager
def _upstream(command: Sequence[str], port: int) -> Iterator[str]:
    with (
        _linked("upstream", "192.168.77.1", _UPSTREAM) as netns,
        serving([*_PINNED.client(), *within(netns), *command]) as server,
    ):
        server.until(lambda: listens(port, within(netns)))
        yield netns


class _Download(NamedTuple):
    path: str
    """With a range in brackets, curl sends a request for each number."""
    total_bytes: int
    options: tuple[str, ...] = ()


def _curl(side: Side, load: _Download) -> Measure:
    path, total_bytes, options = load
    command = [*_PINNED.client(), *within(side.client_netns), "curl", "-fsS", "-x", f"{side.address}:3128"]
    command += [*options, "-o", os.devnull, "-w", "%{size_download}\n", f"http://{_NAME}/{path}"]

    def download() -> None:
        received = sum(map(int, run(*command).split()))
        if received != total_bytes:
            raise BenchError(f"curl has received {received} bytes instead of {total_bytes}")

    return cpu_during(partial(cpu_s_of, side.pid), download)


def proxy(folder: Path) -> Rows:
    folder.chmod(0o755)  # squid does not stay root
    (folder / "hosts").write_text(f"{_UPSTREAM} {_NAME}\n")
    (folder / "nginx.conf").write_text(_NGINX)
    (folder / "small").write_bytes(bytes(1_000))
    with (folder / "large").open("wb") as large:
        large.truncate(10**8)

    with _upstream([installed("nginx"), "-p", str(folder), "-e", "stderr", "-c", "nginx.conf"], 80):
        for rules in (5, 500):  # 500 is the limit; the matching name and its private address come last
            names = [*(f"host-{number}.example.org" for number in range(rules - 2)), _NAME]
            acl = "\nacl allowed dstdomain -n ".join(names)
            (folder / "squid.conf").write_text(_SQUID.format(address=_PEER_ADDRESS, folder=folder, names=acl))
            squid = [installed("squid"), "-N", "-n", f"bench{os.getpid()}", "-f", f"{folder}/squid.conf"]

            with (
                _built_in(folder, "proxy", {"allow": [*names, _UPSTREAM]}) as ours,
                _peer(squid, 3128) as theirs,
            ):
                loads = {f"500 requests for 1 kB, {rules} rules": _Download("small?[1-500]", 500_000)}
                # A Pod may open 1,000 connections in 10 s.
                tunnels = _Download("small?[1-100]", 100_000, ("--proxytunnel", "-HConnection: close"))
                loads[f"100 tunnels, {rules} rules"] = tunnels
                if rules == 5:
                    loads["100 MB in a tunnel"] = _Download("large", 10**8, ("--proxytunnel",))
                for title, load in loads.items():
                    yield Row("the HTTP proxy", title, "squid", _curl(ours, load), _curl(theirs, load))


def _forward_messages(client: socket.socket, sink: socket.socket, size: int) -> None:
    """Send 5,000 messages, in bursts that no UDP buffer drops, and wait for each burst at the sink."""
    message = b"<14>1 2026-01-01T00:00:00Z web shop 7 - - ".ljust(size - 2, b"x") + b"$\n"
    burst = 50
    for _ in range(100):
        if client.type == socket.SOCK_STREAM:
            client.sendall(message * burst)
        else:
            for _ in range(burst):
                client.send(message)

        arrived = 0
        while arrived < burst:
            data = sink.recv(1 << 20)
            if not data:
                raise BenchError("the sink's connection has ended")
            arrived += data.count(b"$")
            sink.setsockopt(socket.IPPROTO_TCP, socket.TCP_QUICKACK, 1)  # rsyslog leaves Nagle's algorithm on


@contextmanager
def _sink(side: Side, port: int) -> Iterator[socket.socket]:
    """Yield the connection on which a server forwards its messages, which the first message opens."""
    with (
        socket.create_server(("127.0.0.1", port)) as listener,
        side.connect(socket.SOCK_DGRAM, 514) as client,
    ):
        listener.settimeout(_TIMEOUT_S)
        client.send(b"<14>first")
        with listener.accept()[0] as sink:
            sink.settimeout(_TIMEOUT_S)
            yield sink


def syslog(folder: Path) -> Rows:
    (folder / "rsyslog.conf").write_text(_RSYSLOG)
    program = str(shutil.copy(installed("rsyslogd"), folder))  # AppArmor confines the original
    settings = {"sink": f"tcp://127.0.0.1:{_SINK_PORT}", "messagesPerSecond": 10**6, "bytesPerSecond": 2**30}

    def cpu(side: Side, sink: socket.socket, kind: socket.SocketKind, size: int) -> Measure:
        def forward() -> None:
            with side.connect(kind, 514) as client:
                _forward_messages(client, sink, size)

        return cpu_during(partial(cpu_s_of, side.pid), forward)

    with (
        _built_in(folder, "syslog", settings) as ours,
        _peer([program, "-n", "-iNONE", "-f", f"{folder}/rsyslog.conf"], 514) as theirs,
        _sink(ours, _SINK_PORT) as our_sink,
        _sink(theirs, _SINK_PORT + 1) as their_sink,
    ):
        for protocol, kind, size in (
            ("UDP", socket.SOCK_DGRAM, 200),
            ("TCP", socket.SOCK_STREAM, 200),
            ("TCP", socket.SOCK_STREAM, 2_000),
        ):
            title = f"5,000 messages of {size:,} bytes, {protocol}"
            yield Row(
                "syslog",
                title,
                "rsyslog",
                cpu(ours, our_sink, kind, size),
                cpu(theirs, their_sink, kind, size),
            )


def _round_trip(side: Side) -> Measure:
    requests = 0

    def measure() -> float:
        nonlocal requests
        times = []
        with side.connect(socket.SOCK_DGRAM, 123) as client:
            for _ in range(5):
                requests += 1
                is_limited = requests > ntp_service.REQUESTS
                time.sleep(ntp_service.WINDOW_S / ntp_service.REQUESTS if is_limited else 0.005)

                began = time.perf_counter()
                client.send(b"\x23".ljust(47, b"\0") + b"\1")  # version 4, client, with a transmit time
                stratum = client.recv(100)[1]
                times.append(time.perf_counter() - began)
                if not stratum:
                    raise BenchError("the NTP server has not given the time")
        return statistics.median(times)

    return measure


def ntp(folder: Path) -> Rows:
    def chronyd(name: str) -> list[str]:
        options = [
            "local stratum 3",
            "allow",
            "cmdport 0",
            "bindcmdaddress /",
            f"pidfile {folder}/{name}.pid",
        ]
        return [installed("chronyd"), "-x", "-d", "-u", "root", *options]  # -x: it leaves the clock alone

    addresses = [f"192.168.77.{number}" for number in range(10, 20)]  # ten are the limit
    with _upstream(chronyd("upstream"), 123) as netns, _peer(chronyd("peer"), 123) as theirs:
        for address in addresses[1:]:
            ip(netns, f"address add {address}/24 dev eth0")
        for count, title in ((1, "1 upstream server"), (10, "10 upstream servers")):
            with _built_in(folder, "ntp", {"upstreams": addresses[:count]}) as ours:
                yield Row("NTP", f"a request, {title}", "chronyd", _round_trip(ours), _round_trip(theirs))
