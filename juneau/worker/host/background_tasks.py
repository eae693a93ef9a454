"""The tasks in which a host does work that may take seconds."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from contextvars import Context
from typing import Any


class BackgroundTasks:
    def __init__(self) -> None:
        self.context: Context | None = None
        """A copy of the `contextvars` context of the host's first `update`. The tasks run in copies of it, so
        that they do not inherit the context of a service whose code has caused them.
        """
        self._tasks: set[asyncio.Task[None]] = set()

    def start(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        task = asyncio.create_task(work, context=self.context.copy() if self.context else None)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    async def wait(self) -> None:
        await asyncio.gather(*self._tasks, return_exceptions=True)
