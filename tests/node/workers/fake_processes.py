"""A `Worker` whose processes are stand-ins that a test controls, for tests in virtual time."""

import asyncio
from ipaddress import IPv4Address
from pathlib import Path
from unittest.mock import AsyncMock, MagicMock, Mock

from juneau.model.ids import Protocol, ServiceSpec, TenantId, VirtualAddr
from juneau.node.workers.channel_to_worker import NoAnswer
from juneau.node.workers.service_starts import ServiceStarts
from juneau.node.workers.worker_lifecycle import Worker
from juneau.services import secret_files
from juneau.services.packages import ServicePackage
from juneau.worker_protocol.messages import Sandbox, WorkerConfig

SERVICE_ID = 1000


def port_in(vpc_id):
    """Return the request for the service's port in a VPC."""
    addr = VirtualAddr(IPv4Address("10.80.0.3"), 80, Protocol.TCP)
    return ServiceSpec(SERVICE_ID, TenantId(vpc_id, vpc_id), addr, bytes(6))


class FakeProcess:
    """Has the members of a `ProcessHandle` that its owner uses."""

    def __init__(self, owner, number):
        self.owner = owner
        self.child = Mock(pid=100 + number)
        self.tap = Mock()
        self.tap_ifindex = 200 + number
        self.channel = Mock(is_ready=False, send_view=AsyncMock(), ask=self._ask)
        self.ended = asyncio.get_running_loop().create_future()
        self.answers = {"status": [], "oldest": [], "conns": [], "work": [], "counters": []}

        self.services = ["shop"]
        self.requests = {}
        self.starts = ServiceStarts()
        self.identified = set()
        self.identify = Mock()
        self.counters = {}
        self.usage = {}
        self.problem = ""
        self.secret_digest = self.exhausted = self.cgroup = None
        self.has_network = True
        self.is_outdated = self.has_old_secret = self.has_served = False
        self.may_block_to_start = self.was_killed_as_blocked = False

    async def _ask(self, what):
        if what not in self.answers:
            raise NoAnswer("it is blocked")
        return self.answers[what]

    def was_told(self, command):
        return (command,) in [call.args[0] for call in self.channel.write.call_args_list]

    def report(self, **changed):
        vars(self).update(changed)
        self.owner.on_progress(self)

    def become_ready(self, *vpc_ids):
        self.requests = dict.fromkeys(map(port_in, vpc_ids))
        self.channel.is_ready = True
        self.report()

    def report_start(self, vpc_id, error):
        """`error` is "" while the service starts in that VPC, and None once it runs."""
        self.starts.update(SERVICE_ID, vpc_id, error, [])
        self.report()

    def exit(self, status):
        if not self.ended.done():
            self.owner.on_exit(self)
            self.ended.set_result(status)

    async def stop(self):
        self.exit(0)


class Rig:
    def __init__(
        self, monkeypatch, *, reload=False, reloads_on_secret=False, has_network=True, package="shop"
    ):
        self.processes = []
        self.started_at = []
        self.start_error = None
        self.secret = b"first"
        """What `secret_files.digest` returns."""
        self.began = asyncio.get_running_loop().time()

        monkeypatch.setattr(secret_files, "digest", lambda directory: self.secret)
        monkeypatch.setattr(secret_files, "in_thread", AsyncMock(side_effect=lambda work: work()))
        sandbox = Sandbox(1, Path("/no/such/place"), has_network=has_network, secret=Path("/no/such/secret"))
        config = WorkerConfig(ServicePackage(package, ()), sandbox, Mock(), {}, (), reload)
        self.context = MagicMock(identities={}, assignments=[])
        self.context.plane.wake_clients = AsyncMock()
        self.worker = Worker(config._replace(reloads_on_secret=reloads_on_secret), self.context, 10)
        self.worker._assignments = self.assignments = Mock(specs=[], services=frozenset(), refused={})
        self.worker._launcher.launch = self._launch

    async def _launch(self):
        self.started_at.append(round(asyncio.get_running_loop().time() - self.began, 1))
        if self.start_error is not None:
            raise self.start_error
        self.processes.append(process := FakeProcess(self.worker, len(self.processes)))
        process.has_network = self.worker._launcher.has_network
        return process

    async def serve_first(self, *vpc_ids):
        """Start the worker, and return its first process once that serves these VPCs."""
        self.worker.start()
        await asyncio.sleep(0.01)
        self.processes[0].become_ready(*vpc_ids)
        await self.worker.serve()
        return self.processes[0]

    async def health(self):
        return await self.worker.diagnostics.state()

    async def counters(self):
        return await self.worker.diagnostics.read_counters()
