"""Runs the describer of one package, and replaces it if it crashes, hangs or sends nonsense."""

from __future__ import annotations

import asyncio
import logging
import os
import pickle
import signal
import socket
import sys
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from tempfile import TemporaryDirectory
from typing import Final, NamedTuple, TypeVar

from pydantic import BaseModel, TypeAdapter

from juneau.base import inherited_sites, package_env
from juneau.base.asyncio_helpers import uninterrupted
from juneau.base.backoff import RESTARTS
from juneau.describers import child as child_program
from juneau.describers.child import DescriberConfig
from juneau.describers.verdicts import Verdicts
from juneau.model.addressing import InstalledService, PodFile
from juneau.model.settings_questions import Verdict
from juneau.services import isolation
from juneau.supervision import memory_limit

log = logging.getLogger(__name__)

_IMPORT_S: Final = 600.0
"""The chart's startupProbe allows a little more."""
_VERDICT_S: Final = 5.0
"""After this time, a request that waits for the verdict is refused."""
_HUNG_S: Final = 60.0
"""After this time without a verdict, the process is replaced. A validator's first call may import a large
library, and each new process would have to begin that again.
"""
_MOST_REPLY_BYTES: Final = 1 << 20
_T = TypeVar("_T")


class ServiceDescription(BaseModel):
    name: str
    offset: int | None
    pod_file: PodFile | None
    pod_env: dict[str, str]
    defaults: Verdict | None
    """The verdict on empty settings, or None for a service without a `settings_class`."""
    runs_where_enabled: bool = False
    """False if the service may choose its Subnets with `applies_to`, which only nodes call."""


DESCRIPTION: Final = TypeAdapter(list[ServiceDescription])
_VERDICT: Final = TypeAdapter(Verdict)
_CAUSE: Final = TypeAdapter(str)


class _Failure(Exception):
    """The describer is of no further use. The message is the cause."""


class _Child(NamedTuple):
    process: asyncio.subprocess.Process
    reader: asyncio.StreamReader
    writer: asyncio.StreamWriter

    async def ask(self, request: bytes, form: TypeAdapter[_T], seconds: float) -> _T:
        """Return the reply to `request`. Raises _Failure."""
        self.writer.write(request)
        try:
            async with asyncio.timeout(seconds):
                line = await self._read_line()
        except TimeoutError:
            raise _Failure(f"its process has not answered within {seconds:g} s") from None

        try:
            if line.startswith(b'"'):
                raise _Failure(_CAUSE.validate_json(line))
            return form.validate_json(line)
        except ValueError:
            raise _Failure(f"its process has sent an invalid reply: {line[:200]!r}") from None

    async def _read_line(self) -> bytes:
        try:
            return await self.reader.readuntil()
        except asyncio.LimitOverrunError:
            raise _Failure(f"its process has sent a reply above {_MOST_REPLY_BYTES >> 20} MiB") from None
        except (EOFError, OSError):
            status = await self.process.wait()
            how = f"by signal {-status}" if status < 0 else f"with status {status}"
            raise _Failure(f"its process has ended {how}") from None


class Describer:
    def __init__(self, config: DescriberConfig) -> None:
        self.config = config
        self.name = config.package.name
        self.verdicts = Verdicts()
        self.description: list[ServiceDescription] = []
        self.has_loaded = asyncio.Event()
        self.has_tried = asyncio.Event()
        self._failures = 0

    def installed(self, service: ServiceDescription) -> InstalledService:
        settings = self.verdicts.settings_class(service.name, service.defaults) if service.defaults else None
        return InstalledService(service.name, service.offset, service.pod_file, service.pod_env, settings)

    async def run(self) -> None:
        """Keep a process running until cancelled. Return early if the package has no settings."""
        while True:
            try:
                async with _started(self.config) as child:
                    await self._load(child)
                    if not any(service.defaults for service in self.description):
                        return
                    await self._ask_questions(child)
            except (_Failure, OSError) as error:
                self.verdicts.outage = str(error)
                log.warning("package %s: %s", self.name, error)
            self.has_tried.set()
            await asyncio.sleep(RESTARTS.nth(self._failures))
            self._failures += 1

    async def _load(self, child: _Child) -> None:
        description = await child.ask(pickle.dumps(self.config), DESCRIPTION, _IMPORT_S)
        references = self.config.package.references
        if len(description) != len(references):
            raise _Failure(f"its process has described {len(description)} of {len(references)} services")
        for reference, service in zip(references, description, strict=True):
            point = reference.entry_point
            if point and point != service.name:
                raise _Failure(
                    f"load entry point {point}: its service is called {service.name} (use one name)"
                )

        self.description = description
        self.has_loaded.set()
        self.has_tried.set()

    async def _ask_questions(self, child: _Child) -> None:
        """Pass on questions until the process fails. Then raise _Failure."""
        while True:
            line, question = await self.verdicts.take()
            cause = f"its process has not answered within {_VERDICT_S:g} s"
            late = asyncio.get_running_loop().call_later(_VERDICT_S, self.verdicts.mark_late, question, cause)
            try:
                verdict = await child.ask(line, _VERDICT, _HUNG_S)
            except _Failure as error:
                self.verdicts.fail(question, str(error))
                raise
            finally:
                late.cancel()
            self.verdicts.answer(question, verdict)
            self._failures = 0


@asynccontextmanager
async def _started(config: DescriberConfig) -> AsyncIterator[_Child]:
    """Run a describer during this block. It replies on a socket, because a package may print."""
    name = config.package.name
    sites = ":".join(isolation.with_shared(config.package.sites))
    async with AsyncExitStack() as undo:
        env = package_env.environment_for(name) | memory_limit.variables(name)
        # Otherwise each process that is killed would leave its files behind.
        env["TMPDIR"] = undo.enter_context(TemporaryDirectory(ignore_cleanup_errors=True))
        env["HOME"] = env["TMPDIR"]

        ours, theirs = socket.socketpair()
        with theirs:
            reader, writer = await asyncio.open_unix_connection(sock=ours, limit=_MOST_REPLY_BYTES)
            undo.callback(writer.transport.abort)
            process = await asyncio.create_subprocess_exec(
                *(sys.executable, "-u", "-P", "-m", child_program.__name__),
                *(str(theirs.fileno()), inherited_sites.ARGUMENT + sites),
                stdin=asyncio.subprocess.DEVNULL,
                pass_fds=[theirs.fileno()],
                env=env,
                start_new_session=True,
            )
        undo.push_async_callback(_kill_group, process)
        yield _Child(process, reader, writer)


@uninterrupted
async def _kill_group(process: asyncio.subprocess.Process) -> None:
    with suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGKILL)
    await process.wait()

    # As the first process of a container, we have inherited its children, which would stay as zombies.
    with suppress(ChildProcessError):
        while True:
            await asyncio.to_thread(os.waitpid, -process.pid, 0)
