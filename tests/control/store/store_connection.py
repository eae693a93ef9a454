"""A connection to a store that tests can cut."""

from __future__ import annotations

import asyncio
from collections import Counter
from contextlib import suppress

from juneau.control.api.graph.object_index import Objects
from juneau.control.store.embedded import EmbeddedStore, _History
from juneau.control.store.interface import StoreError


class Connection:
    """The store over a connection that can be cut. It counts the requests."""

    def __init__(self, store: EmbeddedStore) -> None:
        self.store = store
        self.requests: Counter[str] = Counter()
        self.is_down = False
        self.end = asyncio.Event()
        """Ends the watches."""
        self.pause = 0.0
        """Seconds between reading a list and its arrival."""

    def _check(self) -> None:
        if self.is_down:
            raise StoreError("no connection")

    async def list(self, kind, selector):
        self.requests["list"] += 1
        self._check()
        listing = await self.store.list(kind, selector)
        await asyncio.sleep(self.pause)
        self._check()
        return listing

    async def current_version(self, kind):
        self._check()
        return await self.store.current_version(kind)

    async def versions(self, kind, namespace):
        return await self.store.versions(kind, namespace)

    async def watch(self, kind, version, selector):
        self.requests["watch"] += 1
        self._check()
        events, end = self.store.watch(kind, version, selector), asyncio.create_task(self.end.wait())
        try:
            while True:
                event = asyncio.create_task(anext(events))
                await asyncio.wait([event, end], return_when=asyncio.FIRST_COMPLETED)
                if end.done():
                    event.cancel()
                    with suppress(asyncio.CancelledError):
                        await event
                    self._check()
                    return
                yield event.result()
        finally:
            end.cancel()
            event.cancel()
            await asyncio.wait([event])
            await events.aclose()

    def restore(self, snapshot: list, version: int) -> None:
        """Replace the store as a restore of etcd does. `version`: at which the new one continues."""
        store = self.store
        store.objects, store.version = Objects(), version
        store._history = {kind: _History(1000, version) for kind in store._history}
        store._uids = {each.metadata.uid for each in snapshot}
        for each in snapshot:
            store.objects.put(each)

    def interrupt(self) -> None:
        self.end.set()
        self.end = asyncio.Event()
