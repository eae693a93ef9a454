"""The ordinary traffic of many VPCs neither fills the memory of their worker, nor stops its timers."""

import resource
import selectors
import socket
import threading
import time
from collections import Counter
from contextlib import ExitStack, contextmanager, suppress

import pytest

from juneau.lab.network import namespaces
from juneau.lab.state import find_pod
from juneau.node.networking.netns import run_inside
from tests.harness.measurements import effort, measure
from tests.lab.isolated_host import isolated_host
from tests.lab.labcli import pod
from tests.manifests.manifest_text import subnet, vpc
from tests.node.observe.scraped_metrics import scrape, total

pytestmark = [pytest.mark.root, pytest.mark.slow]

VPCS = [f"v{number}" for number in range(effort(test=12, bench=100))]
MEMORY_MIB = effort(test=320, bench=1024)
"""The stalled connections would take more than this, even with the smallest buffers."""
CONNECTIONS = effort(test=200, bench=100)
SHOP = "10.80.0.3"
SERVICE = """
import asyncio, time
from juneau.services import Listener, Protocol, VpcService

async def app(scope, receive, send):
    assert scope["type"] == "http"
    if scope["method"] == "PUT":  # as if its database hung
        await receive()
        await asyncio.sleep(600)
    await send({"type": "http.response.start", "status": 200})
    for _ in range(int(scope["path"][1:]) * 16):
        await send({"type": "http.response.body", "body": b"x" * int("65536"), "more_body": True})
    await send({"type": "http.response.body"})

async def peak_memory(reader, writer):
    with open("/proc/self/status") as status:
        writer.write(next(line for line in status if line.startswith("VmHWM")).split()[1].encode())

async def compute(reader, writer):
    while await reader.readline():
        end = time.thread_time() + 0.002
        while time.thread_time() < end:
            pass
        writer.write(b".")

async def nap(reader, writer):
    while await reader.readline():
        began = time.monotonic()
        await asyncio.sleep(0.01)
        writer.write(b"%f" % (time.monotonic() - began - 0.01))

class Shop(VpcService, app=app):
    name, offset = "shop", 3

    def listeners(self):
        return (
            Listener(Protocol.TCP, 80),
            Listener(Protocol.TCP, 7000, peak_memory),
            Listener(Protocol.TCP, 7001, compute),
            Listener(Protocol.TCP, 7002, nap),
            Listener(Protocol.UDP, 8125, lambda *_: None),
        )
"""


class Tenants:
    """Each VPC has one Pod of the same name. `quiet` is a further VPC."""

    def __init__(self, lab, opened):
        self.lab = lab
        self._opened = opened
        self._netns = {name: namespaces.path(find_pod(lab.settings, name).netns) for name in ("quiet", *VPCS)}

    def sockets(self, name, count, kind=socket.SOCK_STREAM):
        made = run_inside(self._netns[name], lambda: [socket.socket(type=kind) for _ in range(count)])
        for each in made:
            self._opened.enter_context(each).settimeout(60)
        return made

    def connect(self, name, port):
        [sock] = self.sockets(name, 1)
        sock.connect((SHOP, port))
        return sock

    def peak_mib(self):
        return int(self.connect("quiet", 7000).recv(100)) / 1024

    def download(self, name, mib):
        return outcome(start_download(self.connect(name, 80), mib))


@contextmanager
def tenants_of_a_worker(folder, memory_mib):
    folder.chmod(0o755)
    (folder / "shop.py").write_text(SERVICE)
    manifests = [
        text for name in ("quiet", *VPCS) for text in (vpc(name), subnet(name, name), pod(name, name))
    ]
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    with isolated_host(folder) as lab, ExitStack() as opened:
        lab.up(
            "\n---\n".join(manifests),
            f"--service={folder}/shop.py:Shop",
            f"--service-memory=shop={memory_mib}",
        )
        resource.setrlimit(resource.RLIMIT_NOFILE, (limits[1], limits[1]))
        opened.callback(resource.setrlimit, resource.RLIMIT_NOFILE, limits)
        yield Tenants(lab, opened)
        assert "MemoryError" not in lab.log()


def start_download(sock, mib=2):
    sock.sendall(b"GET /%d HTTP/1.1\r\nHost: shop\r\nConnection: close\r\n\r\n" % mib)
    return sock


def start_upload(sock):
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 256 * 1024)  # Linux doubles it
    sock.setblocking(False)
    sock.send(b"PUT / HTTP/1.1\r\nHost: shop\r\nContent-Length: 100000000\r\n\r\n" + bytes(512 * 1024))
    return sock


def outcome(download):
    try:
        with download.makefile("rb") as stream:
            return "complete" if stream.read().endswith(b"\r\n0\r\n\r\n") else "cut"
    except ConnectionResetError:
        return "reset"


def test_the_slow_downloads_of_a_pod_all_complete(tmp_path):
    with tenants_of_a_worker(tmp_path, 1024) as tenants:
        downloads = [start_download(tenants.connect("v0", 80)) for _ in range(250)]
        assert tenants.download("v0", 20) == "complete"  # by now, the others have filled their buffers
        assert Counter(map(outcome, downloads)) == {"complete": 250}


def start_one_by_one(tenants, start):
    for name in VPCS:
        for sock in tenants.sockets(name, CONNECTIONS):
            with suppress(ConnectionError):
                sock.connect((SHOP, 80))
                start(sock)


def start_on_open_connections(tenants, start):
    for name in VPCS:
        pool = []
        for sock in tenants.sockets(name, CONNECTIONS):
            with suppress(ConnectionError):
                sock.connect((SHOP, 80))
                pool.append(sock)
        for sock in pool:
            with suppress(ConnectionError):
                start(sock)


def start_all_at_once(tenants, start):
    with selectors.DefaultSelector() as selector:
        for sock in [sock for name in VPCS for sock in tenants.sockets(name, CONNECTIONS)]:
            sock.setblocking(False)
            sock.connect_ex((SHOP, 80))
            selector.register(sock, selectors.EVENT_WRITE)
        while selector.get_map():
            for key, _ in selector.select():
                selector.unregister(key.fileobj)
                with suppress(ConnectionError):
                    start(key.fileobj)


@pytest.mark.measures
@pytest.mark.timeout(600)
@pytest.mark.parametrize("start_all", [start_one_by_one, start_on_open_connections, start_all_at_once])
@pytest.mark.parametrize("kind", ["downloads", "uploads"])
def test_stalled_connections_of_many_vpcs_leave_memory_for_another(tmp_path, kind, start_all):
    with tenants_of_a_worker(tmp_path, MEMORY_MIB) as tenants:
        earlier = start_download(tenants.connect("quiet", 80), 20)
        start_all(tenants, start_download if kind == "downloads" else start_upload)

        assert tenants.download("quiet", 20) == "complete"
        time.sleep(effort(test=1, bench=10))  # Pods retransmit what the worker had no room for
        assert tenants.download("quiet", 20) == outcome(earlier) == "complete"

        # A reset ends a download. But the handler of an upload goes on waiting, and keeps its own memory.
        percent = 100 * tenants.peak_mib() / MEMORY_MIB
        if kind == "downloads":
            measure("stalled_downloads.memory", percent)
        elif start_all is start_one_by_one:
            measure("stalled_uploads.memory", percent)
        else:
            measure("stalled_uploads.admitted", percent)

        # Only connections that were open before their VPC's share was full can use up the whole budget.
        metrics = scrape(tenants.lab)
        if start_all is start_one_by_one:
            assert total(metrics, "failures_total", reason="tcp.drop.buffers_full") > 0
            assert "tcp.out_of_memory" not in metrics
        assert "tcp.unsent_quota" not in metrics


@pytest.mark.measures
@pytest.mark.timeout(600)
def test_timers_run_beside_busy_vpcs_and_a_flood_of_datagrams(tmp_path):
    def keep_busy():
        with selectors.DefaultSelector() as selector:
            for sock in busy:
                selector.register(sock, selectors.EVENT_READ)
                sock.sendall(b"\n")
            while not is_done.is_set():
                for key, _ in selector.select(0.1):
                    key.fileobj.sendall(b"\n" * len(key.fileobj.recv(100)))

    def flood():
        deadline = time.monotonic() + 120
        while not is_done.is_set() and time.monotonic() < deadline:
            metrics.sendto(b"hits:1|c", (SHOP, 8125))

    is_done = threading.Event()
    with tenants_of_a_worker(tmp_path, 1024) as tenants:
        busy = [tenants.connect(name, 7001) for name in VPCS * 4]
        [metrics] = tenants.sockets("v0", 1, socket.SOCK_DGRAM)
        quiet = tenants.connect("quiet", 7002)
        threads = [threading.Thread(target=keep_busy), threading.Thread(target=flood)]
        for thread in threads:
            thread.start()
        try:
            for _ in range(effort(test=3, bench=20)):
                quiet.sendall(b"\n")
                late_s = float(quiet.recv(100))
                measure("busy_vpcs.timer", late_s)
                assert late_s > -0.002  # uvloop's timers have a resolution of 1 ms
        finally:
            is_done.set()
            for thread in threads:
                thread.join()
