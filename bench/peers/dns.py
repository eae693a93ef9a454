"""unbound, dnsmasq and CoreDNS, each with one thread and with the same records as the juneau peer.

Like that peer, each has many Pods as clients, and an upstream server for names outside the cluster.
"""

from __future__ import annotations

import secrets
import tempfile
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from ipaddress import IPv4Network
from pathlib import Path
from typing import Final

from bench.model import BenchError, Peer, Settings, run
from bench.netns import VethEnd, add_veth, namespace, network, within
from bench.peers.kernel import SERVER_ADDRESS
from bench.peers.process import installed, made, serving

NAMES: Final = tuple(f"name-{number}.default.svc.cluster.local" for number in range(100))
"""Names of the Services in `manifests`; each has one address."""
TTL: Final = 5
"""In seconds; the same as in juneau's answers."""
SOA: Final = (
    f"cluster.local. {TTL} IN SOA ns.dns.cluster.local. hostmaster.cluster.local. 1 7200 1800 86400 {TTL}"
)
OUTSIDE: Final = {f"www-{number}.example.com": f"192.0.2.{number + 1}" for number in range(25)}
"""Names that only the upstream server has, with their addresses."""
OUTSIDE_TTL: Final = 30
NEW_DOMAIN: Final = "new.example.com"
"""The upstream server has a name such as 10-1-2-3 below it for each address of 10.0.0.0/8."""
NEW_NAMES: Final = f"synth-domain={NEW_DOMAIN},10.0.0.0/8"
PODS: Final = {f"pod-{number}": f"10.80.0.{100 + number}" for number in range(16)}
"""The Pods that look up names at the same time, with their addresses."""
_LINKS: Final = IPv4Network("198.18.0.0/15")
"""Reserved for benchmarks (RFC 2544)."""


def addresses() -> Iterator[tuple[str, str]]:
    return ((name, f"10.96.1.{number + 1}") for number, name in enumerate(NAMES))


def manifests(vpc: str, upstream: str) -> str:
    """Return manifests of a Vpc with these names, and of `PODS` in its Subnet of the same name."""
    head = f"""
apiVersion: juneau.loutres.me/v1alpha1
kind: Vpc
metadata: {{name: {vpc}}}
spec: {{service: {{consume: true}}, virtualServices: {{dns: {{upstreams: [{upstream}]}}}}}}
"""
    pods = (
        f"""
apiVersion: v1
kind: Pod
metadata:
  name: {name}
  annotations: {{juneau.loutres.me/subnet: {vpc}, juneau.loutres.me/address: {address}}}
spec: {{containers: [{{name: idle, image: none, command: [sleep, infinity]}}]}}
"""
        for name, address in PODS.items()
    )
    services = (
        f"""
apiVersion: v1
kind: Service
metadata: {{name: {name.partition(".")[0]}, annotations: {{juneau.loutres.me/vpc: {vpc}}}}}
spec: {{clusterIP: {address}, selector: {{app: none}}, ports: [{{port: 80}}]}}
"""
        for name, address in addresses()
    )
    return "---".join((head, *pods, *services))


def _join(netns: str, address: str, other: str, other_address: str) -> None:
    """Join two namespaces by a point-to-point link, which is `eth0` of `other`."""
    add_veth(
        VethEnd(f"jb{secrets.token_hex(5)}", netns, f"{address} peer {other_address}"),
        VethEnd("eth0", other, f"{other_address} peer {address}"),
    )


@contextmanager
def upstream_namespace(client: str) -> Iterator[tuple[str, str]]:
    """Yield the name and the address of a new network namespace, which the namespace `client` can reach."""
    first = 2 * secrets.randbelow(_LINKS.num_addresses // 2)  # random, so that several benches can run
    near, far = str(_LINKS[first]), str(_LINKS[first + 1])
    with namespace("upstream") as netns:
        _join(client, near, netns, far)
        yield netns, far


@contextmanager
def upstream(settings: Settings, client: str) -> Iterator[str]:
    """Run the server of the names in `OUTSIDE` in a namespace of its own, and yield its address.

    `client`: the namespace that can reach it.
    """
    with upstream_namespace(client) as (netns, far):
        options = ["keep-in-foreground", "conf-file=/dev/null", "no-resolv", "no-hosts", "user=root"]
        options += [
            "pid-file=",
            "log-facility=-",
            f"auth-server=ns.example.com,{far}",
            "auth-zone=example.com",
        ]
        options += [f"auth-ttl={OUTSIDE_TTL}", *(f"host-record={name},{at}" for name, at in OUTSIDE.items())]
        options += [NEW_NAMES]
        dnsmasq = [installed("dnsmasq"), *(f"--{option}" for option in options)]
        with serving([*settings.client(), *within(netns), *dnsmasq]) as process:
            process.until(lambda: bool(run(*within(netns), "ss", "-Hlun")))
            yield far


def unbound_conf(directory: Path, upstream: str) -> str:
    data = "\n".join(f'  local-data: "{name}. {TTL} A {address}"' for name, address in addresses())
    return f"""\
server:
  interface: {SERVER_ADDRESS}
  access-control: 10.80.0.0/24 allow
  num-threads: 1
  do-daemonize: no
  username: ""
  chroot: ""
  pidfile: ""
  use-syslog: no
  module-config: "iterator"
  local-zone: "cluster.local." static
  local-data: "{SOA}"
{data}
forward-zone:
  name: "."
  forward-addr: {upstream}
remote-control:
  control-enable: no
"""


def dnsmasq_conf(directory: Path, upstream: str) -> str:
    data = "\n".join(f"host-record={name},{address},{TTL}" for name, address in addresses())
    return f"""\
keep-in-foreground
no-resolv
no-hosts
user=root
pid-file=
local=/cluster.local/
server={upstream}
dns-forward-max=1000
bind-interfaces
listen-address={SERVER_ADDRESS}
{data}
"""


def corefile(directory: Path, upstream: str) -> str:
    """With a cache of 30 s, as Kubernetes installs CoreDNS."""
    zone = directory / "zone"
    data = "".join(f"{name}. {TTL} IN A {address}\n" for name, address in addresses())
    zone.write_text(f"{SOA}\n{data}")
    return f"""\
.:53 {{
  bind {SERVER_ADDRESS}
  cache 30
  file {zone} cluster.local
  forward . {upstream}
}}
"""


@dataclass(frozen=True)
class NameServer:
    name: str
    program: Callable[[], str]
    """Return the program's path. Raises Unavailable."""
    config: Callable[[Path, str], str]
    """Return the configuration. It gets a directory for further files, and the upstream server's address."""
    arguments: str
    """Command-line arguments; {} is the path of the configuration."""
    environment: Mapping[str, str] = field(default_factory=dict)

    @contextmanager
    def __call__(self, settings: Settings) -> Iterator[Peer]:
        program = self.program()
        with (
            network("dns") as (server, client),
            tempfile.TemporaryDirectory() as directory,
            ExitStack() as stack,
        ):
            pods = [stack.enter_context(namespace(name)) for name in PODS]
            for netns, address in zip(pods, PODS.values(), strict=True):
                _join(server, SERVER_ADDRESS, netns, address)
            outside = stack.enter_context(upstream(settings, server))
            config = Path(directory, "conf")
            config.write_text(self.config(Path(directory), outside))
            words = [program, *self.arguments.format(config).split()]
            command = [*settings.server(), *within(server), *words]
            with serving(command, environment=self.environment) as process:
                peer = Peer(
                    name=self.name,
                    address=SERVER_ADDRESS,
                    ports={"dns": 53},
                    enter=[*settings.client(), *within(client)],
                    pids=lambda: [process.pid],
                    pods=pods,
                )
                process.until(lambda: answers(peer))
                yield peer


def answers(peer: Peer) -> bool:
    """Return whether the server resolves the last of the names: then it has read its configuration."""
    *_, (name, expected) = addresses()
    address, port = peer.at("dns")
    try:
        return peer.client(
            "dig", "+short", "+tries=1", "+time=1", f"@{address}", "-p", port, name, timeout=5
        ).split() == [expected]
    except BenchError:
        return False


unbound = NameServer("unbound", lambda: installed("unbound"), unbound_conf, "-d -c {}")
dnsmasq = NameServer("dnsmasq", lambda: installed("dnsmasq"), dnsmasq_conf, "-C {}")
coredns = NameServer("coredns", lambda: made("coredns", "coredns"), corefile, "-conf {}", {"GOMAXPROCS": "1"})
PEERS: Final = {server.name: server for server in (unbound, dnsmasq, coredns)}
