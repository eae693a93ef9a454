"""The daemon's handle of one running process of services, with all that the process has requested.

It writes no map. So a process can start beside the one that it replaces, and can pass from one owner to the
next.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import Final, Protocol, TypeAlias

from juneau.model.ids import ServiceSpec, Vip
from juneau.model.pod_identity import PodIdentity
from juneau.node.workers.channel_to_worker import ChannelToWorker, Streams
from juneau.node.workers.service_starts import ServiceStarts
from juneau.node.workers.throttle import Throttle
from juneau.packetplane import ReturnPath
from juneau.packetplane.bpf import abi
from juneau.worker_protocol import messages
from juneau.worker_protocol.attachment import ProcessStatus
from juneau.worker_protocol.worker_metrics import MALFORMED, Counters, counters_of

_MOST_NAMES: Final = 256

Request: TypeAlias = Vip | ServiceSpec


class ProcessOwner(Protocol):
    name: str
    throttle: Throttle

    def path_of(self, ifindex: int) -> ReturnPath | None: ...
    def on_request(self, process: ProcessHandle, request: Request) -> None: ...
    def on_progress(self, process: ProcessHandle) -> None: ...
    def on_exit(self, process: ProcessHandle) -> None: ...


class ProcessHandle:
    def __init__(
        self,
        owner: ProcessOwner,
        streams: Streams,
        tap_ifindex: int,
        status: ProcessStatus,
        *,
        age: tuple[float, int] = (0, 0),
        pack: Callable[[messages.Command], bytes] = messages.packed,
    ) -> None:
        """`age` orders the processes of a worker: a later one has a greater value."""
        self.owner = owner
        self.tap_ifindex = tap_ifindex
        self.status = status
        """What the process's parent has last said about it."""
        self.has_served = status.has_served
        self.services: list[str] | None = None
        self.checksums: dict[str, dict[str, int]] | None = None
        """Those of the declarations that it has derived from its code, by the name of the service."""
        self.requests: dict[Request, None] = {}
        """The virtual addresses and ports that the process requests now, as an ordered set. An address comes
        before its ports.
        """
        self.starts = ServiceStarts()
        self.unready = ""
        """Which of its services were not ready at its latest trial, but were in the process that serves."""
        self.counters: Counters = {}
        """The process's counters, as they were last read."""
        self._age = age
        self.channel = ChannelToWorker(
            owner.name, streams, self._handle, self._path_of, lambda: self.status, owner.throttle, pack
        )
        self.closed = asyncio.create_task(self._run(), name=f"channel of {owner.name}")
        """A task that ends when either side has hung up. Its result is the process's fault, or ""."""

    @property
    def rank(self) -> tuple[bool, float, int]:
        """A process may replace only one with a lower rank. So an old version never takes over again, unless
        the new one is about to exit.
        """
        return not self.status.is_leaving, *self._age

    def identify(self, ifindex: int, pod: PodIdentity | None) -> None:
        self.channel.write(("pod", ifindex, pod))

    async def _run(self) -> str:
        """If this is cancelled, the daemon is exiting, and leaves the process to the next daemon."""
        fault = await self.channel.listen()
        if self.channel.last_counters is not None:
            with suppress(*MALFORMED):
                self.counters = counters_of(self.channel.last_counters)
        self.owner.on_exit(self)
        return fault

    def _path_of(self, ifindex: int) -> ReturnPath | None:
        return self.owner.path_of(ifindex)

    def _handle(self, report: messages.Report) -> None:
        match report:
            case "vip", vip, is_wanted:
                self._request(vip._replace(tap=0), is_wanted=is_wanted)
                return
            case "port", spec, is_wanted:
                if not 1 <= spec.addr.port < 1 << 16 or not 0 <= spec.service_id < 1 << 32:
                    raise ValueError(f"port {spec.addr.port}, service {spec.service_id}")
                self._request(spec._replace(tap=0), is_wanted=is_wanted)
                return
            case "services", names:
                if self.services is not None:
                    raise ValueError("it has named its services already")
                self.services = names[:_MOST_NAMES]
            case "declaration", checksums:
                self.checksums = checksums
            case "start", service_id, vpc_id, error, other_ports:
                self.starts.update(service_id, vpc_id, error, other_ports)
        self.owner.on_progress(self)

    def _request(self, request: Request, *, is_wanted: bool) -> None:
        if not is_wanted:
            self.requests.pop(request, None)
        elif len(self.requests) >= abi.VIRTUAL_SERVICE_MAP.max_entries:
            raise ValueError("more addresses and ports than the node's map has entries")
        else:
            self.requests[request] = None
        self.owner.on_request(self, request)
