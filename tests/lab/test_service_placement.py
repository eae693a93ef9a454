"""Services of different packages that have the same offset."""

from __future__ import annotations

from pathlib import Path

import pytest

from juneau.lab.service_process_assignment import share
from juneau.services import VirtualService
from juneau.services.packages import NODE_DAEMON, ServicePackage, placed
from juneau.worker.load import ServiceReference
from tests.lab.labcli import TWO_VPCS, LabCli, pod

SERVICE = """
from juneau.services import VirtualService
class S{0}(VirtualService):
    offset, tcp_ports = {1}, (700{0},)
    async def handle_tcp(self, reader, writer):
        writer.write(b"s{0} ")
"""


def service(name: str, offset: int | None, **more: object) -> VirtualService:
    return type(name, (VirtualService,), {"name": name, "offset": offset, "tcp_ports": (80,), **more})()


def test_packages_share_a_worker_only_through_offsets():
    packages = {
        "a": [service("a", 5)],
        "b": [service("b", 6)],
        "c": [service("c5", 5), service("c6", 6)],
        "d": [service("d", 7), service("d2", 7), service("free", None)],
        "e": [service("e", None)],
    }
    places, (warning,), _ = share(packages, [])
    assert "services a and c5 have the offset 5; services b and c6 have the offset 6" in warning
    workers, inside = placed([ServicePackage(name, (ServiceReference(name),)) for name in packages], places)
    assert ([(each.name, len(each.references)) for each in workers], inside) == (
        [("d", 1), ("e", 1), ("a+b+c", 3)],
        [],
    )


def test_only_handlers_move_into_the_node_daemon():
    own = [service("dns", 2)]
    assert share({"a": [service("a", 2)]}, own).places == {"a": NODE_DAEMON}
    places, (warning,), _ = share({"a": [service("a", 2, serve=lambda self: None)]}, own)
    assert places["a"] != NODE_DAEMON
    assert "services a and dns have the offset 2, so the built-in one keeps the address" in warning


@pytest.mark.root
def test_all_answer_in_a_lab(lab: LabCli):
    offsets = {1: 5, 2: 5, 3: 2}
    files = [
        f"--service={lab.write(SERVICE.format(*each), f's{each[0]}.py')}:S{each[0]}"
        for each in offsets.items()
    ]
    script = "".join(f"curl -sS telnet://10.80.0.{at}:700{n} </dev/null; " for n, at in offsets.items())
    command = [
        "juneau",
        "lab",
        "exec",
        "p",
        "--",
        "sh",
        "-c",
        f"{script} dig +short +time=20 -x 10.80.0.9 >&2",
    ]
    done = lab.run(
        "lab", "run", "-f", lab.write(TWO_VPCS + pod("p", "blue", "10.80.0.9")), *files, "--", *command
    )
    assert (done.returncode, done.stdout) == (0, "s1 s2 s3 "), done.stderr
    assert "warning: services s1 and s2 have the offset 5" in done.stderr
    assert "warning: services s3 and dns have the offset 2" in done.stderr


@pytest.mark.root
def test_serve_shares_the_address_of_dns(lab: LabCli):
    hello = f"{Path(__file__).parents[2]}/examples/hello.py:handle"
    script = "curl -sS http://10.80.0.2:8080/ && dig +time=20 -x 10.80.0.10 >&2"
    done = lab.run(
        "serve", hello, "--name", lab.settings.name, "--tcp=8080", "--vip-offset=2", "--exec", script
    )
    assert (done.returncode, done.stdout[:16]) == (0, "hello 10.80.0.10"), done.stderr
    assert "warning: services hello and dns have the offset 2" in done.stderr


@pytest.mark.root
def test_an_address_conflict_of_a_worker_names_both_services(lab: LabCli):
    server = "(await asyncio.start_server(print, port=81))"
    code = f"import asyncio\nasync def main():\n    await {server}.serve_forever()"
    program = f"{lab.write(code, 'own.py')}:main"
    done = lab.run("serve", program, "--name", lab.settings.name, "--vip-offset=2", "--exec", "true")
    assert done.returncode == 1
    assert (
        "error: services dns and own ask for 10.80.0.2, which belongs to the built-in services" in done.stderr
    )
