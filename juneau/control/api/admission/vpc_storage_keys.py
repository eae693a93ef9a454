"""Keeps a Vpc's storage key immutable, and different from that of every other Vpc."""

from __future__ import annotations

from collections.abc import Iterator

from juneau.control.api.admission.refusal_and_common_rules import Refusal
from juneau.control.api.conversion.storage_keys import RECORD, annotation_of, key_of, recorded_key
from juneau.control.api.graph.object_index import Objects
from juneau.control.api.resources import Vpc


def with_key_kept(new: Vpc, old: Vpc) -> Vpc:
    """Return `new`, which is to replace `old`, with the key of `old`.

    A change is undone instead of refused, because `kubectl replace` with the Vpc's manifest must still work.
    """
    annotations = new.metadata.annotations
    if annotations.get(RECORD) == old.metadata.annotations.get(RECORD):
        return new
    return new.with_metadata(annotations=annotations | annotation_of(old))


def check_key_is_unique(objects: Objects, new: Vpc, old: Vpc | None) -> Iterator[Refusal]:
    """Refuse a new Vpc whose annotation has the storage key of another Vpc, and so would share its data."""
    key = recorded_key(new)
    if old is not None or not key:
        return  # an update keeps its key, and a Vpc without a recorded key uses its own uid

    for other in objects.all(Vpc):
        # A Vpc's key is its uid, or the one in its annotation. `key_of` verifies a checksum, and a restore
        # creates thousands of Vpcs, so call it only for those that pass this cheap test.
        may_match = key == other.metadata.uid or key in other.metadata.annotations.get(RECORD, "")
        if may_match and other.name != new.name and key_of(other) == key:
            cause = f"annotation {RECORD}: {other} has this storage key"
            yield Refusal(cause, "leave the annotation out", because=(other.key,))


def warn_if_key_is_not_restored(written: Vpc, old: Vpc) -> Iterator[Refusal]:
    """Warn if a backup is applied over a Vpc that was created again. `written` is the Vpc before mutation."""
    key = recorded_key(written)
    if key and key != key_of(old):
        cause = f"its storage key stays {key_of(old)}, so services do not find the data of {key}"
        hint = "to restore that key, delete the Vpc and then apply the backup"
        yield Refusal(cause, f"{hint}; services then no longer find the data of {key_of(old)}")
