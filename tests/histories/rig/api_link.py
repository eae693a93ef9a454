"""A connection to the API server that can stall."""

import asyncio
import inspect
import random
from contextlib import aclosing

from juneau.control.store.interface import Expired

EVERYTHING = "all"


class ApiLink:
    """The store as one process sees it."""

    is_reproducible = False  # as with a real API server

    def __init__(self, store):
        self._store = store
        self.delayed = set()
        """The kinds whose watches are silent. With EVERYTHING, requests wait too."""
        self.expires = False
        """Whether a delayed watch loses its events, so that the process must list again."""
        self.waiting = 0

    async def watch(self, kind, *arguments):
        async with aclosing(self._store.watch(kind, *arguments)) as events:
            async for event in events:
                if self._is_delayed(kind.__name__):
                    await self._wait_for(kind.__name__)
                    if self.expires:
                        raise Expired("the history was compacted")
                yield event

    def __getattr__(self, name):
        member = getattr(self._store, name)
        if not inspect.iscoroutinefunction(member):
            return member

        async def request(*arguments, **options):
            await self._wait_for(EVERYTHING)
            await asyncio.sleep(random.uniform(0, 0.002))  # so that requests overtake each other
            return await member(*arguments, **options)

        return request

    def _is_delayed(self, kind):
        return kind in self.delayed or EVERYTHING in self.delayed

    async def _wait_for(self, kind):
        self.waiting += 1
        try:
            while self._is_delayed(kind):  # noqa: ASYNC110 - so that watches resume in any order
                await asyncio.sleep(random.uniform(0.02, 0.2))
        finally:
            self.waiting -= 1
