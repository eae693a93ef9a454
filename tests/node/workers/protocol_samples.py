"""A conversation that has each message of the workers' protocol, and a real process that takes part in it.

`python -m tests.node.workers.protocol_samples` prints its transcript. See "Record a release" in
tests/README.md.
"""

import asyncio
import json
import socket
from dataclasses import asdict
from ipaddress import IPv4Address, IPv4Network

from juneau.base.asyncio_helpers import first_of
from juneau.model.cluster import (
    EndpointSlice,
    Pod,
    Route,
    RouteTable,
    Service,
    ServicePort,
    SliceAddress,
    Subnet,
    Vpc,
)
from juneau.model.ids import Mac, Protocol
from juneau.model.pod_identity import PodIdentity, RevokedPod
from juneau.model.tenant_trust import Tenancy
from juneau.netstack.types import Link
from juneau.packetplane import PlaneSettings
from juneau.services import VpcService, get_readiness
from juneau.services.packages import ServicePackage
from juneau.supervision.config import WorkerConfig
from juneau.worker.members import declaration_of
from juneau.worker.process.process import WorkerProcess
from juneau.worker_protocol import messages
from juneau.worker_protocol.attachment import (
    FROM_LAUNCHER,
    PROTOCOL,
    TO_LAUNCHER,
    Hello,
    LauncherStatus,
    NodeSettings,
    ProcessStatus,
    TapInfo,
)
from juneau.worker_protocol.shard import Shard
from juneau.worker_protocol.worker_metrics import Resource, Usage
from tests.timing.waiting import WAIT_TIMEOUT_S

CIDR = IPv4Network("10.80.0.0/24")
MAC = Mac("0a:58:0a:50:00:01")
VPC = Vpc(
    "blue", 2, settings={"shop": {"enabled": True}}, uid="u1", endpoint_pool=(IPv4Network("10.9.0.0/24"),)
)
SUBNET = Subnet(
    "blue", "blue", 5, CIDR, CIDR[1], MAC, CIDR[2], (("dns", CIDR[2]), ("shop", CIDR[5])), uid="u2"
)
POD = Pod("ada", "web", "blue", "blue", CIDR[10], MAC, {"app": "web"}, node="n1")
SERVICE = Service(
    "ada", "db", "blue", IPv4Address("10.96.0.9"), (ServicePort("sql", 5432, Protocol.TCP, "sql"),)
)
OTHERS = [
    EndpointSlice("kube-system", "kube-dns-1", "kube-dns", addresses=(SliceAddress(CIDR[9], ("a", "b")),)),
    RouteTable("blue", "blue", 7, (Route(IPv4Network("10.81.0.0/24"), "vpcPeering", "green"),)),
]
IDENTITY = PodIdentity("ada", "web", "u3", "default", "n1", {"app": "web"})
STATUS = ProcessStatus(4242, is_silent=False, has_served=True, usage=(Usage(Resource.FILES, 40, 4096),))

LAUNCHER = [
    ("from launcher", ("hello", PROTOCOL, Hello("shop-x7k2p", 1234.5, Shard(1, 2), "1.2"))),
    ("to launcher", ("workers", 2)),
    (
        "to launcher",
        ("welcome", PROTOCOL, NodeSettings(1450, True, 100, 200, {"shop": IPv4Address("169.254.170.2")})),
    ),
    ("from launcher", ("status", LauncherStatus("a problem", "a failed start", "a failed reload"))),
    ("from launcher", ("attach", 1, ProcessStatus())),
    ("to launcher", ("refused", 1, "a reason")),
    ("to launcher", ("attached", 1, TapInfo("jw01234567-0", 31, Link(1450, True, True)))),
    ("from launcher", ("process", 1, STATUS)),
    ("to launcher", ("regression", "a reason")),
    ("to launcher", ("differs", "a difference")),
    ("to launcher", ("serving", 1)),
    ("from launcher", ("count", "worker.restarts", 1)),
    ("to launcher", ("replaced", 1)),
    ("to launcher", ("detached", 1, "a fault")),
]
COMMANDS = [
    ("observe", False),
    ("pod", 11, IDENTITY),
    ("pod", 12, RevokedPod(**asdict(IDENTITY) | {"uid": "u4"})),
    ("pod", 12, None),
    ("gone", 12),
    ("barrier", 13),
    ("change", ("view", messages.ViewFields(Tenancy(True, ("192.0.2.53",)), node="n1", only_used=True))),
    ("change", ("items", [VPC, SUBNET, *OTHERS, POD])),
    ("change", ("synced",)),
    ("change", ("put", SERVICE)),
    ("change", ("remove", OTHERS[0])),
    ("change", ("namespaces", frozenset({"ada"}))),
    ("change", ("tenancy", Tenancy(True))),
    ("serve",),
    ("ping",),
]
REQUESTS = ("status", "counters", "unready", "listeners", "work", "open", "in progress")
TASKS = {
    "service": "shop",
    "vpc": "blue",
    "kind": "handler",
    "count": 2,
    "ageSeconds": 1.5,
    "clients": [{"pod": "ada/web", "count": 2, "ageSeconds": 1.5}],
    "stack": [{"file": "shop.py", "line": 7, "function": "Shop.handle_tcp"}],
}
RARE_REPORTS = [
    ("start", 1000, 3, "no database", [(6, 80)]),
    ("barrier", 13),
    ("missed", 11, 3),
    ("answer", 99, [{"service": "shop", "subnet_id": 5, "connections": 2}]),
    ("answer", 98, [{"service": "shop", "subnetId": 5, "count": 2, "ageSeconds": 1.5}]),
    ("answer", 97, [TASKS]),
]


class Shop(VpcService):
    offset = 5
    tcp_ports = (80,)

    async def start(self):
        get_readiness().set_not_ready("no prices")
        self.events_of(self.vpc)["started"] += 1

    async def handle_tcp(self, reader, writer):
        pass


def as_json(command):
    return json.loads(messages.packed(command)[4:])


async def converse(commands, requests):
    """Send commands in JSON to a real process, and the requests once it has applied them and `Shop` runs.

    Return its reports in JSON, and the process.
    """
    tap, _ = ends = socket.socketpair(type=socket.SOCK_SEQPACKET | socket.SOCK_NONBLOCK)
    ours, theirs = socket.socketpair()
    reader, writer = await asyncio.open_unix_connection(sock=ours)
    config = WorkerConfig(ServicePackage("shop", ()), None, PlaneSettings(), {}, (tap.fileno(),))
    process = WorkerProcess(config, [Shop()])
    process.checksums = {"shop": declaration_of(Shop()).checksums()}
    process.obey(("attach",), [theirs.detach()])
    reports = []

    async def send(some, *last_reports):
        writer.writelines(messages.framed(json.dumps(each).encode()) for each in some)
        while not all(each in reports for each in last_reports):
            reports.append(json.loads(await messages.read(reader)))

    async def talk():
        changes = sum(each["type"] == "change" for each in commands)
        await send(commands, {"type": "followed", "changes": changes})
        while process.host.report.is_starting or not process.registry.bindings():  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        for each in requests:
            await send([each], {"type": "answer", "number": each["number"], "rows": None})

    try:
        async with asyncio.timeout(WAIT_TIMEOUT_S):
            await first_of(talk(), process._follow_daemons(), process.replica.run())
    finally:
        process._reader.stop()
        await process.close()
        for each in (*ends, writer, process._channel):
            each.close()
    return reports, process


async def transcript():
    """Return pairs of a direction and a message in JSON."""
    commands = list(map(as_json, COMMANDS))
    requests = [as_json(("ask", number, what, ())) for number, what in enumerate(REQUESTS, 1)]
    reports, _ = await converse(commands, requests)
    vocabulary = {"from launcher": FROM_LAUNCHER, "to launcher": TO_LAUNCHER}
    return [
        *((direction, vocabulary[direction].to_json(message)) for direction, message in LAUNCHER),
        *(("to process", each) for each in (*commands, *requests)),
        *(("from process", each) for each in (*reports, *map(messages.REPORTS.to_json, RARE_REPORTS))),
    ]


if __name__ == "__main__":
    for line in asyncio.run(transcript()):
        print(json.dumps(line))
