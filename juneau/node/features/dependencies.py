"""Which owners of map entries have read what through a `Lookup`."""

from __future__ import annotations

from collections.abc import Hashable, Iterable, Set
from typing import NamedTuple

from juneau.node.features.lookup import Note


class Owner(NamedTuple):
    """A key of a feature, which owns entries in the maps."""

    feature: int
    """Its place in the table."""
    key: Hashable


class Dependencies:
    def __init__(self) -> None:
        self._notes: dict[Owner, tuple[Note, ...]] = {}
        self._readers: dict[Note, dict[Owner, None]] = {}
        self.in_progress: dict[Owner, Set[Note]] = {}
        """What owners have read so far whose entries are being made."""

    def owners(self) -> Set[Owner]:
        return self._notes.keys()

    def readers(self, notes: Iterable[Note]) -> dict[Owner, None]:
        found: dict[Owner, None] = {}
        for note in notes:
            found |= self._readers.get(note, {})
            found |= {owner: None for owner, read in self.in_progress.items() if note in read}
        return found

    def set(self, owner: Owner, notes: Set[Note]) -> None:
        before = set(self._notes.pop(owner, ()))
        for note in before - notes:
            del self._readers[note][owner]
            if not self._readers[note]:
                del self._readers[note]
        for note in notes - before:
            self._readers.setdefault(note, {})[owner] = None
        if notes:
            self._notes[owner] = tuple(notes)
