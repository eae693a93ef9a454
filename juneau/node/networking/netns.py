"""Run code in another network namespace."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from threading import Thread
from typing import TypeVar

from juneau.linux import namespaces

_T = TypeVar("_T")


def run_inside(netns: Path | None, work: Callable[[], _T]) -> _T:
    """Run `work` in the namespace at `netns`, or in the current one. The calling thread stays in its own."""
    if netns is None:
        return work()

    def enter_and_work() -> _T:
        namespaces.set_netns(str(netns))
        return work()

    return in_new_thread(enter_and_work)


def in_new_thread(work: Callable[[], _T]) -> _T:
    """Run `work` in a thread that exits afterwards. A pool's thread would keep the namespace it entered."""
    results: list[_T] = []
    errors: list[BaseException] = []

    def body() -> None:
        try:
            results.append(work())
        except BaseException as error:  # noqa: BLE001 - raised again below
            errors.append(error)

    thread = Thread(target=body, name="netns")
    thread.start()
    thread.join()
    if errors:
        raise errors[0]
    return results[0]
