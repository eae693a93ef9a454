"""A real `AttachedWorker` and real launchers, whose processes are stand-ins, for tests in virtual time.

Their messages are JSON as usual, but travel through queues in place of a Unix socket.
"""

import asyncio
import functools
import inspect
import json
import time
from contextlib import ExitStack
from ipaddress import IPv4Address
from itertools import count
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import AsyncMock, MagicMock, Mock

from juneau.linux import unix_sockets
from juneau.model.ids import Mac, Protocol, ServiceSpec, TenantId, VirtualAddr
from juneau.netstack.types import Link
from juneau.node.workers import attached_worker, package_socket, service_process_handle
from juneau.node.workers.attached_worker import AttachedWorker
from juneau.node.workers.channel_to_worker import NoAnswer
from juneau.node.workers.service_starts import ServedPort
from juneau.services import secret_files
from juneau.services.packages import ServicePackage, foreign_service_id
from juneau.supervision.supervised_process import SupervisedProcess
from juneau.supervision.worker_program import WorkerPlan
from juneau.testing.network import Network
from juneau.worker.launcher.launcher import Launcher
from juneau.worker_protocol import attachment
from juneau.worker_protocol.attachment import Hello, NodeSettings
from juneau.worker_protocol.shard import Shard

SERVICE_ID = foreign_service_id("shop")
BLUE, GREEN = 2, 3
SETTINGS = NodeSettings(1450, offload=True)


def port_in(vpc_id):
    """Return the request for the service's port in a VPC."""
    addr = VirtualAddr(IPv4Address("10.80.0.3"), 80, Protocol.TCP)
    return ServiceSpec(SERVICE_ID, TenantId(vpc_id, vpc_id), addr, Mac(bytes(6)))


class FakeLink:
    """One end of a connection to a package's socket."""

    def __init__(self, peer=None):
        self.received = asyncio.Queue()
        self.peer = peer or FakeLink(self)
        self.is_closed = False

    def send(self, message, fds=()):
        if self.is_closed or self.peer.is_closed:
            raise BrokenPipeError
        self.peer.received.put_nowait((json.dumps(message).encode(), list(fds)))

    async def receive(self, most_fds=None):
        message = await self.received.get()
        if message is None:
            raise EOFError
        return message

    def close(self, *_):
        self.is_closed = True
        self.received.put_nowait(None)
        self.peer.received.put_nowait(None)

    shutdown = __exit__ = close

    def dup(self):
        return self

    __enter__ = dup


class FakeChannel:
    """Has the members of a `ChannelToWorker` that the daemon uses."""

    def __init__(self, handle):
        self.report = handle
        self.process = None
        self.is_ready = self.is_idle = False
        self.sent = 0
        self.fault = ""
        self.last_counters = None
        self.write, self.observe, self.has_applied = Mock(), Mock(), Mock()
        self.send_view = AsyncMock()
        self._is_hung_up = asyncio.Event()

    async def ask(self, what):
        if what not in self.process.answers:
            raise NoAnswer("it is blocked")
        return self.process.answers[what]

    def hang_up(self, fault=""):
        self.fault = fault
        self._is_hung_up.set()

    async def listen(self):
        await self._is_hung_up.wait()
        return self.fault


class FakeProcess(SupervisedProcess):
    def __init__(self, rig, parent, config):
        self._rig = rig
        self._exit_status = asyncio.get_running_loop().create_future()
        child = Mock(pid=100 + len(rig.processes), kill=lambda: self.exit(-9))
        super().__init__(parent, config, child, None, -1, ExitStack(), 10)
        self.tap_ifindex = config.tap_fds[0]
        self.channel = None
        self.orders = []
        self.answers = {"status": [], "counters": [], "unready": []}
        self.has_connections = False
        self.is_deaf = False
        self._vpc_ids = None

    async def _run(self, beat, kill_after_s):
        status = await self._exit_status
        self.has_exited = True
        self.parent.on_change(self)
        return status

    def send(self, order, fds=()):
        self.orders.append(order[0])
        match order:
            case _ if self.is_deaf:
                pass
            case ("attach",):
                self.channel = self._rig.channels[fds[0]]
                self.channel.process = self
                self.channel.report(("services", ["shop"]))
                if self._vpc_ids is not None:
                    self.become_ready(*self._vpc_ids)
            case "drain", deadline, _:
                delay_s = max(deadline - time.monotonic(), 0) if self.has_connections else 0
                asyncio.get_running_loop().call_later(delay_s, self.exit, 0)
            case ("stop",):
                self.exit(0)

    def was_told(self, command):
        return command in self.orders or (command,) in [
            call.args[0] for call in self.channel.write.call_args_list
        ]

    def note(self, *note):
        self._handle(note)

    def become_ready(self, *vpc_ids):
        self._vpc_ids = vpc_ids
        for vpc_id in vpc_ids:
            self.channel.report(("port", port_in(vpc_id), True))
        self.channel.is_ready = True
        self.channel.report(("followed", 1))

    def report_start(self, vpc_id, error):
        """`error` is "" while the service starts in that VPC, and None once it runs."""
        self.channel.report(("start", SERVICE_ID, vpc_id, error, []))

    def exit(self, status):
        if not self._exit_status.done():
            self._exit_status.set_result(status)
            self.channel.hang_up()


class Rig:
    """A TAP has one queue here, whose descriptor equals its ifindex."""

    def __init__(self, monkeypatch, *, reload=False, reloads_on_secret=False, drain_s=0):
        self.processes = []
        self.launchers = []
        self.channels = {}
        self.closed_fds = []
        self.started_at = []
        self.start_error = None
        self.inherited = {}
        """The TAP to which an earlier daemon has pointed the service's port, by VPC id."""
        self.secret = b"first"
        """What `secret_files.digest` returns."""
        self.began = asyncio.get_running_loop().time()
        self._drain_s = drain_s
        self._fds = count(200)
        self._greetings = []
        secret = Path("/no/such/secret") if reloads_on_secret else None
        self._plan = WorkerPlan(
            ServicePackage("shop", ()), Path("/no/such/socket"), reload=reload, watched_secret=secret
        )

        monkeypatch.setattr(secret_files, "digest", lambda directory: self.secret)
        monkeypatch.setattr(secret_files, "in_thread", AsyncMock(side_effect=lambda work: work()))
        monkeypatch.setattr(attachment, "send", FakeLink.send)
        monkeypatch.setattr(attachment, "receive", FakeLink.receive)
        monkeypatch.setattr(unix_sockets, "connect", self._connect)
        monkeypatch.setattr(unix_sockets, "close_all", Mock())
        monkeypatch.setattr(
            "juneau.worker.launcher.launcher.unix_sockets", Mock(close_all=self.closed_fds.extend)
        )
        monkeypatch.setattr(
            attached_worker.Streams, "open", AsyncMock(side_effect=lambda _: Mock(other_end=next(self._fds)))
        )
        monkeypatch.setattr(service_process_handle, "ChannelToWorker", self._new_channel)
        monkeypatch.setattr(SupervisedProcess, "launch", self._launch)
        self.start_daemon()

    def start_daemon(self, settings=SETTINGS):
        self.context = MagicMock(identities={}, assignments=[])
        self.context.plane.wake_clients = AsyncMock()
        self.context.plane.link_of.return_value = Link()
        self.worker = AttachedWorker(self._plan.package, Shard(), self.context, settings)
        self.worker.has_egress_rules = True
        self.worker._assignments = self.assignments = Mock(specs=[], services=frozenset(), refused={})
        self.worker._taps = Mock(open=self._open_tap, recognise=lambda queue: queue)
        self.worker._replacement.inherited_ports = lambda: [
            (ServedPort(SERVICE_ID, vpc_id, Protocol.TCP, 80), tap) for vpc_id, tap in self.inherited.items()
        ]

    async def stop_daemon(self):
        """Leave the addresses in the maps, as a crash or a handover does."""
        worker, self.worker = self.worker, None
        if worker.serving is not None:
            self.inherited = {
                spec.tenant.vpc_id: worker.serving.tap_ifindex for spec in worker.serving.requests
            }
        await worker.release()

    def begin_serving(self):
        self.worker.begin_serving()
        self.worker._tasks.start(self.worker.wait_for_earlier())

    def start_launcher(self):
        launcher = Launcher(self._plan, Hello(f"v{len(self.launchers)}", time.monotonic()), self._drain_s)
        self.launchers.append(launcher)
        launcher.start()
        return launcher

    def _connect(self, path):
        if self.worker is None:
            raise ConnectionRefusedError
        link = FakeLink()
        self._greetings.append(asyncio.create_task(package_socket._greet(link.peer, [self.worker])))
        return link

    async def _open_tap(self, in_use):
        ifindex = next(self._fds)
        return SimpleNamespace(name=f"tap{ifindex}", ifindex=ifindex, fds=[ifindex], close=Mock())

    def _new_channel(self, name, streams, handle, *_):
        self.channels[streams.other_end] = FakeChannel(handle)
        return self.channels[streams.other_end]

    async def _launch(self, parent, config, *_):
        self.started_at.append(round(asyncio.get_running_loop().time() - self.began, 1))
        if self.start_error is not None:
            raise self.start_error
        self.processes.append(FakeProcess(self, parent, config))
        return self.processes[-1]

    @property
    def serving(self):
        """The stand-in that has the addresses, or None."""
        return self.worker.serving and self.worker.serving.channel.process

    @property
    def regression(self):
        """Why the newest process must not take over."""
        return self.worker.problem or self.worker._replacement.regression(self.worker._processes.latest)

    async def start_version(self, *vpc_ids):
        """Start a launcher, and return its process once that is ready in these VPCs."""
        self.start_launcher()
        await asyncio.sleep(0.01)
        self.processes[-1].become_ready(*vpc_ids)
        await asyncio.sleep(0.01)
        return self.processes[-1]

    async def serve_first(self, *vpc_ids):
        self.begin_serving()
        return await self.start_version(*vpc_ids)

    async def health(self):
        return await self.worker.diagnostics.state()

    async def counters(self):
        return await self.worker.diagnostics.read_counters()

    async def close(self):
        for launcher in self.launchers:
            await launcher.stop()
        await self.worker.stop()


def with_rig(**options):
    """Run an async test in virtual time. Its first argument is a `Rig` with these options."""

    def decorate(test):
        @functools.wraps(test)
        def run(monkeypatch, **arguments):
            async def main():
                rig = Rig(monkeypatch, **options)
                await test(rig, **arguments)
                await rig.close()

            with Network() as net:
                net.run(main(), timeout=600)

        rig, *others = inspect.signature(test).parameters.values()
        run.__signature__ = inspect.Signature([rig.replace(name="monkeypatch"), *others])
        return run

    return decorate
