"""The cache of one package's verdicts on settings, and the queue of questions for its describer."""

from __future__ import annotations

import asyncio
import hashlib
import itertools
import json
import time
from collections.abc import Iterable
from functools import lru_cache, partial
from math import inf
from typing import Any, Final, Self

from juneau.base.backoff import Backoff
from juneau.model.settings_questions import NoVerdict, Question, Verdict, record
from juneau.model.virtual_service_settings import InvalidSettings, ServiceSettings

_ASK_AGAIN: Final = Backoff(2.0, 600.0)
"""A verdict is renewed when it is used, because a validator may depend on a server. Settings that crash the
describer cost an import each time, and those that block it delay all others for a minute. So their delay
grows.
"""
_MOST_CACHED: Final = 32_768
_MOST_QUEUED_BYTES: Final = 16 << 20
_ENTRY_BYTES: Final = 512
"""What a queued question takes besides its text."""


class Verdicts:
    def __init__(self) -> None:
        self.outage = ""
        """Why the describer has failed, until one gives a verdict again."""
        self._question_by_hash = lru_cache(_MOST_CACHED)(lambda _: Question())
        self._queue: asyncio.PriorityQueue[tuple[int, int, bytes, Question]] = asyncio.PriorityQueue()
        self._queued_bytes = 0
        self._arrivals = itertools.count()

    def settings_class(self, service: str, defaults: Verdict) -> type[ServiceSettings]:
        """Return a class that `read` can use in place of the service's own. `defaults` is the verdict on
        empty settings.
        """
        verdict_on = partial(self._verdict, service, defaults)

        class RemoteSettings(ServiceSettings):
            verdict: Verdict

            @classmethod
            def model_validate_json(cls, json_data: Any, **options: Any) -> Self:
                verdict = verdict_on(json_data, ignore_unknown=options["extra"] == "ignore")
                if verdict.problems:
                    raise InvalidSettings(list(verdict.problems))
                return cls(enabled=bool(verdict.enabled), verdict=verdict)

            def named_servers(self) -> Iterable[tuple[str, str, int | None]]:
                if self.verdict.error:
                    raise NoVerdict(self.verdict.error)
                return self.verdict.servers

        return RemoteSettings

    def _verdict(self, service: str, defaults: Verdict, given: str, *, ignore_unknown: bool) -> Verdict:
        """Return the cached verdict on the JSON text `given`, or raise NoVerdict. Ask if that is due."""
        line = json.dumps([service, given, ignore_unknown]).encode() + b"\n"
        question = self._question_by_hash(hashlib.sha256(line).digest())
        record(question)
        if question.verdict is None and given == "{}" and defaults.is_conclusive:
            question.verdict = defaults
        if not question.is_open and time.monotonic() >= question.ask_again_at:
            self._enqueue(line, question)

        if question.verdict is None:
            seems_enabled = json.loads(given).get("enabled", defaults.enabled) is True
            raise NoVerdict(question.error or self.outage, seems_enabled=seems_enabled)
        return question.verdict

    def _enqueue(self, line: bytes, question: Question) -> None:
        if self._queued_bytes >= _MOST_QUEUED_BYTES:
            return  # the next use of these settings asks again

        # Somebody waits for a first verdict, so repetitions come last.
        is_repeated = question.verdict is not None or bool(question.error)
        self._queue.put_nowait((is_repeated, next(self._arrivals), line, question))
        self._queued_bytes += len(line) + _ENTRY_BYTES
        question.is_open = True

    async def take(self) -> tuple[bytes, Question]:
        """Wait for a question, and return it after its line for the describer. Then `answer` or `fail` it."""
        _, _, line, question = await self._queue.get()
        self._queued_bytes -= len(line) + _ENTRY_BYTES
        return line, question

    def answer(self, question: Question, verdict: Verdict) -> None:
        self.outage = ""
        question.failures = 0
        if verdict.is_conclusive:
            question.verdict = verdict
        _close(question, verdict.error)

    def mark_late(self, question: Question, cause: str) -> None:
        """End all waits for this question, on which the describer still works. Then `answer` or `fail` it."""
        self.outage = cause
        question.error = cause
        question.is_open = False
        question.ask_again_at = inf

    def fail(self, question: Question, cause: str) -> None:
        """Record that the describer has not survived this question. An earlier verdict stays."""
        question.failures += 1
        _close(question, cause)


def _close(question: Question, error: str) -> None:
    question.error = error
    question.is_open = False
    question.ask_again_at = time.monotonic() + _ASK_AGAIN.nth(question.failures)
