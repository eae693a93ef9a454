"""A stand-in for the nameservers of a lab's node. Tests use it too."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path

from bench.model import BenchError, run
from bench.netns import ip, within
from bench.peers.process import installed, serving
from juneau.services.built_in.dns.settings import ResolverSettings, read_resolv_conf


@contextmanager
def node_nameserver(
    netns: str, folder: Path, hosts: Mapping[str, str], *options: str, on: Sequence[str] = ()
) -> Iterator[None]:
    """Run dnsmasq in an isolated namespace, on whose loopback it takes the addresses of resolv.conf.

    A lab that is started in that namespace forwards to it. `hosts`: addresses by name.
    `on`: a command prefix that chooses its CPU.
    """
    servers = read_resolv_conf(ResolverSettings.resolv_conf)
    if not servers:
        raise BenchError(f"{ResolverSettings.resolv_conf} has no nameserver, so a lab forwards no query")
    ip(netns, "link set lo up")
    for server in servers:
        ip(netns, f"address replace {server.host} dev lo")
    (folder / "hosts").write_text("".join(f"{address} {name}\n" for name, address in hosts.items()))
    fixed = (
        "--keep-in-foreground --conf-file=/dev/null --pid-file --user=root --no-resolv --no-hosts --local=/#/"
    )
    data = f"--addn-hosts={folder / 'hosts'}", "--local-ttl=300"
    command = [*on, *within(netns), installed("dnsmasq"), *fixed.split(), *data, *options]
    with serving(command) as process:
        process.until(lambda: bool(run(*within(netns), "ss", "-Hlun", "sport = 53").strip()))
        yield
