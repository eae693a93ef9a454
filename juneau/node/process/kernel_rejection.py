"""Reports in an Event of the Node that its kernel rejects the BPF programs, before the daemon exits."""

from __future__ import annotations

import asyncio
import hashlib
import logging
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from juneau.control.api.resources import GROUP, Condition, Node, ObjectMeta
from juneau.control.store.api_requests import Connection, SocketConnection
from juneau.control.store.interface import StoreError
from juneau.control.store.kubernetes_event_writer import write_event
from juneau.node import KERNEL_REJECTED
from juneau.node.object_warnings import REPEAT_S
from juneau.packetplane.bpf.errors import KernelRejected

log = logging.getLogger(__name__)

_TIMEOUT_S: Final = 10.0


@contextmanager
def reported(connection: Connection, node: str, pod: str) -> Iterator[None]:
    """Write the Event if this block raises KernelRejected, and raise that again. No event loop may run."""
    try:
        yield
    except KernelRejected as rejection:
        if not isinstance(connection, SocketConnection):  # a lab has no Events
            try:
                asyncio.run(_write(connection, node, pod, f"{rejection.cause} ({rejection.remedy})"))
            except (StoreError, TimeoutError) as error:
                log.warning("write the Event %s: %r", KERNEL_REJECTED, error)
        raise


async def _write(connection: Connection, name: str, pod: str, message: str) -> None:
    # The restarts of one Pod choose the same name, so the Event is stored once in each period.
    identity = f"{pod} {message} {time.time() // REPEAT_S}"
    suffix = hashlib.sha256(identity.encode()).hexdigest()[:16]

    node = Node(metadata=ObjectMeta(name=name, uid=name))  # the kubelet's Events have this uid too
    state = Condition(type="Ready", status="False", reason=KERNEL_REJECTED, message=message)
    async with asyncio.timeout(_TIMEOUT_S), connection:
        await write_event(connection, node, state, name, suffix, f"{GROUP}/node")
