"""Writes a node's warnings as Events of Kubernetes, so that a tenant sees them at its own objects."""

from __future__ import annotations

import asyncio
import hashlib
import time
from functools import partial
from typing import Final

from juneau.control.api.graph.object_index import Objects
from juneau.control.api.graph.tenant_attribution import tenant_of
from juneau.control.api.resources import GROUP, Condition, Key
from juneau.control.controllers.fair_queue import WorkQueue
from juneau.control.store.api_requests import Connection
from juneau.control.store.kubernetes_event_writer import write_event
from juneau.node.object_warnings import REPEAT_S

_PAUSE_S: Final = 0.2
"""The pause after each Event, in seconds, because all nodes may have the same Events to write."""


class EventWriter:
    def __init__(self, connection: Connection, objects: Objects, node: str) -> None:
        self._connection = connection
        self._objects = objects
        self._node = node
        self._queue = WorkQueue(tenant_of=partial(tenant_of, objects))
        self._waiting: dict[Key, dict[str, str]] = {}
        """The messages that are still to be written, by object and reason."""

    def add(self, key: Key, reason: str, message: str) -> None:
        self._waiting.setdefault(key, {})[reason] = message
        self._queue.add(key)

    async def run(self) -> None:
        """Write the added warnings as Events until cancelled, skipping those whose object is not in the
        informer cache.

        Within one period of REPEAT_S, all nodes give the Event for one object and reason the same name, so it
        is stored once. For a Pod, the name also depends on the message.
        """
        while True:
            key = await self._queue.take()
            for reason, message in self._waiting.pop(key, {}).items():
                resource = self._objects.at(key)
                if resource:
                    what = f"{key} {resource.metadata.uid} {reason} {time.time() // REPEAT_S}"
                    if key.kind == "Pod":  # only its own node reports on a Pod
                        what += message
                    suffix = hashlib.sha256(what.encode()).hexdigest()[:16]
                    state = Condition(type="Ready", status="False", reason=reason, message=message)
                    await write_event(self._connection, resource, state, self._node, suffix, f"{GROUP}/node")
                    await asyncio.sleep(_PAUSE_S)
            self._queue.done(key)
