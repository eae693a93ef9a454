"""Settings of worker processes."""

from __future__ import annotations

from dataclasses import dataclass, field
from pathlib import Path

from juneau.node.workers.service_options import ServiceOptions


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

    def arguments(self) -> list[str]:
        """Return the options of `juneau` that users of a lab can choose."""
        found = [part for path in self.readable for part in ("--allow-read", str(path))]
        return found + self.options.arguments() + (["--reload"] if self.reload else [])
