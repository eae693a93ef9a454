"""`juneau get --watch`: prints objects, and then each change."""

from __future__ import annotations

import asyncio
import logging
import sys
from collections.abc import Callable, Iterator, Sequence
from itertools import groupby
from typing import TYPE_CHECKING, Final

from juneau.cli.printers import Output, show
from juneau.cli.terminal_output import aligned
from juneau.control.api.discovery.table_row_formatter import table_rows
from juneau.control.store.informer import Informer

if TYPE_CHECKING:
    from juneau.control.api.resources import Resource
    from juneau.control.store.client import ApiStore
    from juneau.lab.state import LabRecord

_POLL_S: Final = 0.1


async def watch(
    store: ApiStore,
    kind: type[Resource],
    is_selected: Callable[[Resource], bool],
    changes: ChangePrinter,
    lab: LabRecord,
) -> None:
    """Print the objects of this kind that `is_selected` accepts, and then each change of one, until the lab
    is down.
    """
    seen: list[tuple[Resource, bool]] = []
    """The changes that are not printed yet: the object after the change, and whether it was deleted."""

    def on_change(old: Resource | None, new: Resource | None) -> None:
        found = new or old
        assert found is not None
        if is_selected(found):
            seen.append((found, new is None))

    logging.getLogger(Informer.__module__).setLevel(logging.ERROR)  # it warns when the lab goes down
    watching = asyncio.create_task(Informer(store, [kind], on_change).run())
    while lab.alive:
        await asyncio.sleep(_POLL_S)
        for are_deleted, group in groupby(seen, lambda each: each[1]):
            changes.show([resource for resource, _ in group], are_deleted=are_deleted)
        seen.clear()
    watching.cancel()
    print(f"lab {lab.lab!r} is down", file=sys.stderr)


class ChangePrinter:
    """Prints successive batches of objects of one kind. The columns of a table never become narrower."""

    def __init__(self, output: Output, *, namespaces: bool) -> None:
        self._output = output
        self._namespaces = namespaces
        self._widths: list[int] = []

    def show(self, found: Sequence[Resource], *, are_deleted: bool = False) -> None:
        if self._output in (Output.table, Output.wide):
            for line in self._lines(found):
                print(f"{line}  (deleted)" if are_deleted else line)
        else:
            for resource in found:
                if self._output is Output.yaml:
                    print("---")
                show([resource], self._output, as_list=False, namespaces=self._namespaces)
        sys.stdout.flush()

    def _lines(self, found: Sequence[Resource]) -> Iterator[str]:
        """Return a table line for each object. On the first call, the header precedes them."""
        lines = table_rows(
            type(found[0]), found, wide=self._output is Output.wide, namespaces=self._namespaces
        )
        before = self._widths
        self._widths = [max(map(len, column)) for column in zip(*lines, strict=True)]
        if before:
            self._widths = list(map(max, self._widths, before))
            del lines[0]
        return aligned(lines, self._widths)
