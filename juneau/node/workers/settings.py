"""Settings of worker processes."""

from __future__ import annotations

from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING

from juneau.node.workers.service_options import ServiceOptions

if TYPE_CHECKING:
    from juneau.services.load import ServicePackage


@dataclass(frozen=True, slots=True)
class WorkerSettings:
    place: Path
    """The mount point of each worker's root file system: a directory whose content workers do not need."""
    memory_bytes: int = 1 << 30
    """What each worker may allocate."""
    kill_after_s: float = 10.0
    """A worker whose event loop is blocked for so long is replaced."""
    readable: tuple[Path, ...] = ()
    """Files and directories that workers may read, besides their own code."""
    reload: bool = False
    """Start a worker again when its source files have changed."""
    options: ServiceOptions = field(default_factory=ServiceOptions)
    built_in: ServicePackage | None = None
    """From `load.built_in`: run the built-in services in a process of their own."""
    supervisor: int = 0
    """The pid of what restarts this daemon. The built-in services exit with it; 0: with the daemon."""

    def arguments(self) -> list[str]:
        """Return the options of `juneau` that users of a lab can choose."""
        found = [part for path in self.readable for part in ("--allow-read", str(path))]
        return found + self.options.arguments() + (["--reload"] if self.reload else [])
