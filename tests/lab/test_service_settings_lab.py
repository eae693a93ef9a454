"""Operators change the settings of services while a lab runs."""

from __future__ import annotations

import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from threading import Thread

import dns.message
import dns.rrset
import pytest

from tests.harness.measurements import measure_seconds
from tests.lab.isolated_host import IsolatedHost, isolated_host
from tests.lab.labcli import TWO_VPCS, LabCli, pod
from tests.manifests.manifest_text import subnet, vpc
from tests.timing.waiting import wait_until

pytestmark = pytest.mark.root

FILE = Path(__file__).with_name("configurable_services.py")
SERVICES = ("--service", f"{FILE}:Greet", "--service", f"{FILE}:Spare")
CLIENT = """
import socket, sys
sock = socket.create_connection(("10.80.0.7", 7000))
answers = sock.makefile()
for line in sys.stdin:
    sock.sendall(line.encode())
    print(answers.readline(), end="", flush=True)
"""


@pytest.fixture(scope="module")
def shared(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LabCli]:
    pods = pod("blue", "blue", "10.80.0.10") + pod("green", "green", "10.80.0.10")
    with isolated_host(
        tmp_path_factory.mktemp("settings")
    ) as lab:  # so the machine's DNS server is not asked
        lab.up(TWO_VPCS + pods, *SERVICES)
        yield lab


@pytest.fixture
def upstream(shared: IsolatedHost) -> Iterator[int]:
    """A DNS server on the node that answers every question with 192.0.2.53. Yields its port."""
    sock = shared.inside(lambda: socket.socket(socket.AF_INET, socket.SOCK_DGRAM))
    sock.bind(("127.0.0.1", 0))

    def serve() -> None:
        while wire := sock.recvfrom(4096):
            data, client = wire
            if not data:
                return
            answer = dns.message.make_response(dns.message.from_wire(data))
            answer.answer.append(dns.rrset.from_text(answer.question[0].name, 60, "IN", "A", "192.0.2.53"))
            sock.sendto(answer.to_wire(), client)

    thread = Thread(target=serve)
    thread.start()
    yield sock.getsockname()[1]
    sock.sendto(b"", sock.getsockname())
    thread.join()
    sock.close()


def apply(lab: LabCli, text: str) -> subprocess.CompletedProcess[str]:
    return lab.run("apply", "-f", lab.write(text, "change.yaml"))


def blue(settings: str) -> str:
    return vpc("blue", f"{{virtualServices: {{{settings}}}}}")


@pytest.mark.measures
def test_a_service_of_another_package_is_changed_without_losing_a_connection(shared: LabCli):
    command = ("lab", "exec", "blue", "--", sys.executable, "-c", CLIENT)
    with shared.start(*command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as client:

        def hear() -> str:
            client.stdin.write("\n")
            client.stdin.flush()
            return str(client.stdout.readline())

        assert hear() == "hello\n"
        for change, answer in (
            (blue("greet: {greeting: hi, times: 2}"), "hi hi\n"),
            (subnet("blue", "blue", more=", virtualServices: {greet: {greeting: moin}}"), "moin moin\n"),
            (subnet("blue", "blue"), "hi hi\n"),
            (blue(""), "hello\n"),
        ):
            assert apply(shared, change).returncode == 0
            with measure_seconds("change.settings"):
                wait_until(lambda answer=answer: hear() == answer)
        client.stdin.close()


def test_dns_forwards_to_the_upstreams_of_a_vpc(shared: LabCli, upstream: int):
    def ask(where: str) -> str:
        return str(shared.in_pod(where, "dig", "+short", "+tries=1", "+time=2", "www.example.org").stdout)

    assert apply(shared, blue(f"dns: {{upstreams: ['127.0.0.1:{upstream}']}}")).returncode == 0
    wait_until(lambda: ask("blue") == "192.0.2.53\n")
    assert ask("green") != "192.0.2.53\n"
    assert apply(shared, blue("dns: {upstreams: []}")).returncode == 0
    wait_until(lambda: "REFUSED" in shared.in_pod("blue", "dig", "www.example.org").stdout)


def test_a_service_runs_only_where_it_is_enabled(shared: LabCli):
    def where(service: str) -> list[str]:
        return [row["vpc"] for row in shared.status()["services"] if row["service"] == service]

    assert where("spare") == []
    assert apply(shared, blue("spare: {enabled: true}, greet: {enabled: false}")).returncode == 0
    wait_until(lambda: (where("spare"), where("greet")) == (["blue"], ["green"]))
    assert apply(shared, blue("")).returncode == 0
    wait_until(lambda: (where("spare"), where("greet")) == ([], ["blue", "green"]))


@pytest.mark.parametrize(
    ("settings", "problem"),
    [
        ("greet: {greating: hi}", "greet.greating: unknown"),
        ("greet: {times: 10}", "greet.times: input should be less than or equal to 9, not 10"),
        ("dns: {upstreams: [nine]}", "dns.upstreams.0: DNS upstream 'nine': allowed ADDRESS"),
        (
            "great: {}",
            "great: no service of this name is installed (load a service from its file with --service"
            " FILE.py:NAME; did you mean greet?)",
        ),
    ],
)
def test_wrong_settings_are_refused_with_the_name_of_the_field(shared: LabCli, settings: str, problem: str):
    done = apply(shared, blue(settings))
    assert done.returncode == 1
    assert f"spec.virtualServices.{problem}" in done.stderr
