"""What admission and controllers see of settings that another process checks.

On a cluster, a package's validators run in a child process. The rules are synchronous, so they never wait for
it: `read` gives them a cached verdict, or raises NoVerdict. Their caller learns from `collect_questions` what
has been asked meanwhile, and may run them again later.
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import Final

from pydantic import BaseModel

from juneau.model.virtual_service_settings import InvalidSettings, Problem

_FIRST_ANSWER_S: Final = 1.0


class Verdict(BaseModel, extra="forbid"):
    """What a service's `settings_class` makes of some settings."""

    enabled: bool | None = None
    """None unless the settings are valid."""
    servers: tuple[tuple[str, str, int | None], ...] = ()
    """Field, host and port. The port is None if the service has named none, as `urlsplit` does for most URLs.
    Only an allowed server without a port covers such a server.
    """
    problems: tuple[Problem, ...] = ()
    error: str = ""
    """An unexpected exception: of `named_servers` if the settings are valid, and otherwise of a validator."""

    @property
    def is_conclusive(self) -> bool:
        return self.enabled is not None or bool(self.problems)


class NoVerdict(InvalidSettings):
    """The service has not said whether the settings are valid. `cause` is "" if its answer is only late."""

    def __init__(self, cause: str, *, seems_enabled: bool = False) -> None:
        text = f"the service cannot check these settings: {cause or 'it has not answered yet'}"
        super().__init__([Problem("", text)])
        self.has_failed = bool(cause)
        self.seems_enabled = seems_enabled
        """The field `enabled` as it is written, or else its default. A validator may decide otherwise."""


@dataclass(eq=False, slots=True)
class Question:
    """Whether some settings of a service are valid. The times are those of `time.monotonic`."""

    verdict: Verdict | None = None
    """The latest conclusive one."""
    error: str = ""
    """Why the latest attempt has brought no verdict."""
    failures: int = 0
    is_open: bool = False
    """Whether a verdict is on its way, and worth waiting for."""
    first_asked_at: float = field(default_factory=time.monotonic)
    ask_again_at: float = 0.0

    @property
    def is_new(self) -> bool:
        """Whether Pods and Subnets still wait for the first verdict, which they do for a second."""
        is_recent = time.monotonic() < self.first_asked_at + _FIRST_ANSWER_S
        return is_recent and self.is_open and self.verdict is None


_collected: Final[ContextVar[list[Question]]] = ContextVar("collected")


@contextmanager
def collect_questions() -> Iterator[list[Question]]:
    """Yield a list that gets each question on which the code in this block depends."""
    questions: list[Question] = []
    token = _collected.set(questions)
    try:
        yield questions
    finally:
        _collected.reset(token)


def record(question: Question) -> None:
    _collected.get([]).append(question)
