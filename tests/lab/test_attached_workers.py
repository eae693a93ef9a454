"""`juneau worker` attaches to a lab's node daemon, which trusts it with nothing but its own package."""

import json
import os
import signal
import socket
import subprocess
import sys
from contextlib import ExitStack, contextmanager
from ipaddress import IPv4Address
from pathlib import Path

import pytest

from juneau.model.ids import Mac, Protocol, ServiceSpec, TenantId, Vip, VirtualAddr
from juneau.node.workers import kernel_object_names
from juneau.node.workers.attached_worker import MOST_LAUNCHERS
from juneau.node.workers.worker_taps import MOST_TAPS
from juneau.services.packages import foreign_service_id
from tests.lab import rogue_launcher
from tests.lab.labcli import NO_DNS_CACHE, TWO_VPCS, LabCli
from tests.lab.rogue_launcher import Rogue
from tests.lab.worker_containers import Version
from tests.lab.workers_lab import PODS, others_answer, worker
from tests.node.observe.scraped_metrics import scrape, total
from tests.timing.waiting import wait_until

pytestmark = [pytest.mark.root, pytest.mark.slow]

SHOP = """
import os
from juneau.services import VpcService, get_readiness, pod_of

class Shop(VpcService):
    offset = 20
    tcp_ports = (7000,)

    async def start(self):
        if self.vpc.name in os.environ.get("NOT_READY_IN", ""):
            get_readiness().set_not_ready("the password is wrong")

    async def handle_tcp(self, reader, writer):
        async for _ in reader:
            version = os.environ.get("VERSION", "lab")
            writer.write(f"{version} {os.getuid() == 0} {pod_of(writer).name}\\n".encode())
"""
CLIENT = """
import socket, sys
link = socket.create_connection(("10.80.0.20", 7000), 60)
for line in sys.stdin:
    link.send(b"\\n")
    print(link.recv(99).decode(), end="", flush=True)
"""


@pytest.fixture(scope="module")
def shared(tmp_path_factory):
    lab = LabCli(tmp_path_factory.mktemp("attached"))
    (lab.folder / "code").mkdir()
    lab.source = lab.write(SHOP, "code/shop.py")
    lab.socket = lab.state.path / "workers/shop/worker.sock"
    neighbour = Path(__file__).with_name("well_behaved_service.py")
    lab.up(
        TWO_VPCS + PODS,
        "--service",
        f"{lab.source}:Shop",
        "--service",
        f"{neighbour}:Neighbour",
        NO_DNS_CACHE,
    )
    yield lab
    log = lab.log()
    lab.run("lab", "down")
    assert lab.leftovers() == taps_of(lab) == []
    assert "Traceback" not in log


def taps_of(lab):
    prefix = kernel_object_names.prefix(lab.settings.plane.tap_name)
    return [name for _, name in socket.if_nameindex() if name.startswith(prefix)]


@contextmanager
def session(lab):
    """Yield a function that returns the next answer on one connection."""
    with lab.start_in_pod("blue1", sys.executable, "-I", "-c", CLIENT, stdin=subprocess.PIPE) as client:

        def ask():
            print(file=client.stdin, flush=True)
            return client.stdout.readline().strip() or client.stderr.read()

        try:
            yield ask
        finally:
            client.kill()


def answer(lab):
    with session(lab) as ask:
        return ask()


def release(lab, name, **options):
    return Version(lab, name, f"--service={lab.source}:Shop", **options)


def test_only_root_reaches_a_socket_without_a_mount(shared):
    connect = "setpriv", "--reuid=65534", "--regid=65534", "--clear-groups", "test", "-w"
    assert subprocess.call([*connect, "shop/worker.sock"], cwd=shared.socket.parents[1]) == 1
    assert subprocess.call([*connect, "worker.sock"], cwd=shared.socket.parent) == 0


def test_versions_of_an_ordinary_user_take_over_outlive_the_daemon_and_drain(shared):
    lab = shared
    with release(lab, "one") as one, ExitStack() as first_session:
        one.wait_ready()
        first = first_session.enter_context(session(lab))
        assert first() == "one False blue1"
        status = Path(f"/proc/{worker(lab, 'shop.py')['pid']}/status").read_text()
        assert "Seccomp:\t2" in status  # which keeps it from changing its TAP

        with release(lab, "two") as two:
            two.wait_ready()
            with session(lab) as second:
                assert (first(), second()) == ("one False blue1", "two False blue1")

                os.kill(lab.status()["nodePid"], signal.SIGKILL)
                assert (first(), second(), answer(lab)) == ("one False blue1", *["two False blue1"] * 2)
                wait_until(lambda: all("attached to the node daemon" in each.log() for each in (one, two)))
                wait_until(lambda: not any(row["error"] for row in lab.status()["services"]))
                assert (first(), second(), answer(lab)) == ("one False blue1", *["two False blue1"] * 2)

                one.process.terminate()
                assert first() == "one False blue1"
                first_session.close()
                assert one.process.wait(120) == 0
                assert "the drain has cut 0 connections" in one.log()
                assert second() == "two False blue1"

    wait_until(lambda: answer(lab) == "lab False blue1")  # it has stood by


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGHUP])
def test_a_version_that_is_stopped_first_gives_its_addresses_back(shared, number):
    with release(shared, f"stopped{number}") as version:
        version.wait_ready()
        assert "it has the addresses of its services" in version.log()
        with session(shared) as ask:  # it delays the exit
            assert ask() == f"stopped{number} False blue1"
            pid = worker(shared, "shop.py")["pid"]
            version.process.send_signal(number)
            wait_until(lambda: worker(shared, "shop.py")["pid"] != pid)
            assert answer(shared) == "lab False blue1"
            if number == signal.SIGINT:
                assert ask() == f"stopped{number} False blue1"
        assert version.process.wait(120) == 0


def test_a_worker_of_an_unknown_package_says_what_to_check(shared):
    source = shared.write(SHOP, "code/other.py")
    with shared.start(
        "worker", f"--service={source}:Shop", f"--sockets={shared.state.path}/workers"
    ) as other:
        line = other.stderr.readline()
        other.terminate()
    assert (
        "other/worker.sock: No such file or directory (check that the cluster has this ServicePackage" in line
    )
    assert other.returncode == 0


def test_the_tasks_of_an_unknown_vpc_are_refused(shared):
    assert "there is no VPC bleu (VPCs: blue, default, green)" in shared.run("tasks", "--vpc=bleu").stderr


def test_what_a_drain_cuts_is_counted_after_its_worker_has_gone(shared):
    def cut():
        metrics = scrape(shared)
        return [
            total(metrics, "failures_total", vpc="blue", reason=f"drain.cut_{kind}")
            for kind in ("connections", "handlers")
        ]

    before = cut()
    with release(shared, "brief", drain_s=1) as brief:
        brief.wait_ready()
        with session(shared) as ask:
            assert ask() == "brief False blue1"
            brief.process.terminate()
            assert brief.process.wait(120) == 0
            assert "ConnectionResetError" in ask()
    wait_until(lambda: cut() == [count + 1 for count in before])
    assert "1 connections to services did not end within 1 s" in brief.log()


def test_a_version_takes_over_only_if_it_is_ready_in_some_vpc(shared):
    with release(shared, "unready", NOT_READY_IN="blue green default") as unready:
        wait_until(lambda: "service shop is not ready: the password is wrong (the previous" in shared.log())
        assert (answer(shared), unready.is_ready()) == ("lab False blue1", False)
        assert "its new version waits: service shop is not ready" in worker(shared, "shop.py")["problem"]

    with release(shared, "partly", NOT_READY_IN="blue") as partly:
        partly.wait_ready()
        assert answer(shared) == "partly False blue1"
    wait_until(lambda: answer(shared) == "lab False blue1")


@pytest.mark.parametrize(
    "garbage", [b"\xff", b"[]", b"[" * 30_000, b"x" * 100_000, b'{"protocol": 1, "type": "hello"}'], ids=len
)
def test_garbage_ends_only_its_own_connection(shared, garbage):
    with Rogue(shared.socket) as rogue:
        assert rogue.ask(garbage)[0]["type"] == "refused"
    with Rogue(shared.socket) as rogue:
        assert rogue.hello()["type"] == "welcome"
        assert rogue.ask(garbage)[0] is None
    assert answer(shared) == "lab False blue1"


@pytest.mark.parametrize(
    ("hello", "reason"),
    [
        ({"protocol": 2}, "it speaks protocol 2, and this node 1"),
        ({"started": float("nan")}, "it was started at nan"),
    ],
)
def test_a_refusal_names_its_cause(shared, hello, reason):
    with Rogue(shared.socket) as rogue:
        assert reason in rogue.hello(**hello)["reason"]


def test_a_launcher_with_another_number_of_workers_is_told_the_right_one(shared):
    with Rogue(shared.socket) as rogue:
        assert rogue.hello(shard={"number": 1, "of": 2}) == {"type": "workers", "count": 1}
        assert "the node expects 1 workers of the package, not 2" in rogue.receive()[0]["reason"]


def test_a_descriptor_that_is_no_queue_proves_no_tap(shared):
    with Rogue(shared.socket) as rogue, open("/dev/net/tun") as unattached, open(os.devnull) as other:
        rogue.hello()
        for number, file in enumerate((unattached, other)):
            assert "no queue of a worker's TAP" in rogue.attach(number, file.fileno())[0]["reason"]


def test_a_process_gets_no_address_of_another_package(shared):
    tenant = TenantId(*map(int, shared.tenant("blue", "blue").split("/")))
    with others_answer(shared), Rogue(shared.socket) as rogue:
        rogue.hello()
        _, (channel, *_) = rogue.attach(1)
        rogue.report(channel, ("services", ["neighbour", "dns"]))
        for last, name, port in (21, "neighbour", 7200), (2, "dns", 53):
            vip = Vip(tenant, IPv4Address(f"10.80.0.{last}"), Mac("0a:00:00:00:00:01"))
            spec = ServiceSpec(
                foreign_service_id(name), tenant, VirtualAddr(vip.ip, port, Protocol.UDP), vip.mac
            )
            rogue.report(channel, ("vip", vip, True), ("port", spec, True))
        rogue.report(channel, ("followed", 10**6))

        def answer_requests():
            rogue.report(channel, *(("answer", number, None) for number in range(1, 200)), ("pong",))
            return "10.80.0.21 of Subnet blue is not reserved" in shared.log()

        wait_until(answer_requests)
    assert "may not have services with these names: dns, neighbour" in shared.log()
    wait_until(lambda: answer(shared) == "lab False blue1")


def test_attachments_are_limited(shared):
    pids = shared.pids()
    with others_answer(shared):
        with ExitStack() as rogues:
            replies = [
                rogues.enter_context(Rogue(shared.socket)).hello(started=0) for _ in range(MOST_LAUNCHERS)
            ]
            assert [each["type"] for each in replies] == ["welcome"] * (MOST_LAUNCHERS - 1) + ["refused"]

        rogue_launcher.abandon_taps(shared.socket, MOST_TAPS + 2)
        assert len(taps_of(shared)) == MOST_TAPS + 1  # with the neighbour's

        with Rogue(shared.socket) as rogue:
            rogue.hello(started=0)
            replies = [rogue.attach(number)[0]["type"] for number in range(MOST_TAPS)]
            assert replies == ["attached"] * (MOST_TAPS - 1) + ["refused"]

        descriptors = len(os.listdir(f"/proc/{pids[0]}/fd"))
        assert rogue_launcher.connect_often(shared.socket, 1000) == 1000
        assert shared.pids() == pids
        assert len(os.listdir(f"/proc/{pids[0]}/fd")) < descriptors + MOST_LAUNCHERS
    assert answer(shared) == "lab False blue1"


def test_without_a_worker_clients_are_refused_and_the_trace_says_why(shared):
    """It is the last test, because the lab does not start a `juneau worker` again that was told to exit."""
    os.kill(shared.status()["launcherPid"], signal.SIGTERM)
    wait_until(lambda: "ConnectionRefusedError" in answer(shared))
    done = shared.run("trace", "--from=blue1", "--to=10.80.0.20:7000", "-o", "json")
    assert "shop.py is not attached to this node" in json.loads(done.stdout)["cause"]
