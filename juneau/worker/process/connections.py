"""The stacks' TCP connections as rows for `juneau conns`, similar to `ss`.

There may be tens of thousands. The rows are made a few at a time, so that packets are handled in between.
"""

from __future__ import annotations

import typing
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterable, Iterator
from dataclasses import fields
from ipaddress import IPv4Address
from itertools import islice
from typing import TYPE_CHECKING, Any, Final, Self, TypeAlias, TypeVar

from juneau.base.time_slices import paced
from juneau.model.cluster import ClusterView, Pod
from juneau.model.ids import Protocol
from juneau.netstack.aio.transport import is_finished
from juneau.netstack.tcp.info import TcpInfo
from juneau.netstack.types import Endpoint

if TYPE_CHECKING:
    from juneau.netstack.tcp import TcpLayer
    from juneau.worker.host.registry import Binding, Registry
    from juneau.worker.process.stacks import Stacks

Row: TypeAlias = dict[str, Any]
_T = TypeVar("_T")
_INFO: Final = tuple(
    field.name
    for field in fields(TcpInfo)
    if field.name not in ("state", "local", "remote", "recv_queue", "send_queue")
)
"""The names of the TcpInfo fields that go into a row's `info`: all but the state, the two ends and the queue
sizes, which are columns of the row itself.
"""
_OLDEST: Final = 50


class Runner(typing.Protocol):
    """What this module needs of a `ServiceRunner`."""

    stacks: Stacks
    registry: Registry

    @property
    def view(self) -> ClusterView: ...


async def established(runner: Runner, per_vpc: int | None = None) -> AsyncIterator[Row]:
    """Yield a row for each connection whose handshake is complete, except those in TIME-WAIT. `per_vpc`
    limits the rows to that many of each VPC's oldest connections.
    """
    rows = await _Rows.of(runner)
    async for vpc_id, conn in paced(_each(runner, lambda tcp: islice(tcp.connections(), per_vpc))):
        row = rows.row(vpc_id, conn.state.name, conn.local, conn.remote)
        info = conn.info()
        row |= {"recv_queue": conn.recv_queue_bytes, "send_queue": conn.send_queue_bytes}
        row["finished"] = is_finished(conn)
        yield row | {"info": {name: getattr(info, name) for name in _INFO}}


def oldest(runner: Runner) -> AsyncIterator[Row]:
    """Yield the rows of each VPC's oldest connections, for the status page."""
    return established(runner, _OLDEST)


async def open_counts(runner: Runner) -> AsyncIterator[Row]:
    """Yield the service's name, the Subnet's id and the number of open TCP connections, for each listener of
    this process that has some.
    """
    counts: Counter[tuple[int, int, int, int]] = Counter()
    async for vpc_id, conn in paced(_each(runner, lambda tcp: tcp.connections())):
        # By Subnet too, because a link-local address is in all Subnets of a VPC.
        counts[vpc_id, *conn.local, getattr(conn.path, "subnet_id", 0)] += 1
    async for place, binding in _tcp_bindings(runner):
        subnet_id = binding.spec.tenant.subnet_id
        count = counts[*place, subnet_id]
        if count:
            yield {"service": binding.name, "subnet_id": subnet_id, "connections": count}


async def _tcp_bindings(runner: Runner) -> AsyncIterator[tuple[tuple[int, int, int], Binding]]:
    """Yield `((VPC id, IPv4 address as an integer, port), binding)` for each TCP binding of a service."""
    async for binding in paced(runner.registry.bindings()):
        tenant = binding.spec.tenant
        addr = binding.spec.addr
        if addr.proto == Protocol.TCP:
            yield (tenant.vpc_id, int(addr.ip), addr.port), binding


async def listeners(runner: Runner) -> AsyncIterator[Row]:
    """Yield a row for each TCP listener.

    `recv_queue` counts the connections that the service has not accepted yet, and `send_queue` is their
    limit.
    """
    rows = await _Rows.of(runner)
    async for vpc_id, listener in paced(_each(runner, lambda tcp: list(tcp.listeners()))):
        queues = {"recv_queue": listener.waiting, "send_queue": listener.backlog}
        yield rows.row(vpc_id, "LISTEN", listener.local) | queues


async def remnants(runner: Runner) -> AsyncIterator[Row]:
    """Yield a row for each half-open connection and each one in TIME-WAIT. No service holds these."""
    rows = await _Rows.of(runner)
    async for vpc_id, remnant in paced(_each(runner, _remnants)):
        yield rows.row(vpc_id, *remnant) | {"recv_queue": 0, "send_queue": 0}


def _each(runner: Runner, find: Callable[[TcpLayer], Iterable[_T]]) -> Iterator[tuple[int, _T]]:
    """Call `find` with each VPC's TCP layer, and yield the VPC's id with each item of the result. `find` must
    copy what it iterates over, because the stacks change meanwhile.
    """
    for vpc_id, stack in runner.stacks:
        for found in find(stack.stack.tcp):
            yield vpc_id, found


def _remnants(tcp: TcpLayer) -> Iterator[tuple[str, Endpoint, Endpoint]]:
    for listener in list(tcp.listeners()):
        for embryo in list(listener.embryos.values()):
            yield "SYN_RECEIVED", listener.local, Endpoint(*embryo.flow[2:])
    for waiting in list(tcp.time_waits()):
        yield "TIME_WAIT", Endpoint(*waiting.flow[:2]), Endpoint(*waiting.flow[2:])


class _Rows:
    """Builds the rows for connections and listeners, with the names of the VPC, Subnet, Pod and service that
    their addresses belong to.
    """

    def __init__(self, view: ClusterView) -> None:
        self._view = view
        self._services: dict[tuple[int, int, int], str] = {}

    @classmethod
    async def of(cls, runner: Runner) -> Self:
        rows = cls(runner.view)
        rows._services = {place: binding.name async for place, binding in _tcp_bindings(runner)}
        return rows

    def row(self, vpc_id: int, state: str, local: Endpoint, remote: Endpoint | None = None) -> Row:
        vpc = self._view.vpc_by_id.get(vpc_id)
        pod = self._pod(vpc_id, remote)
        return {
            "vpc": vpc.name if vpc else "",
            "subnet": pod.subnet if pod else "",
            "pod": f"{pod.namespace}/{pod.name}" if pod else "",
            "service": self._services.get((vpc_id, *local), ""),
            "state": state,
            "local": str(local),
            "remote": "" if remote is None else str(remote),
        }

    def _pod(self, vpc_id: int, remote: Endpoint | None) -> Pod | None:
        return self._view.pod_at(vpc_id, IPv4Address(remote.ip)) if remote else None
