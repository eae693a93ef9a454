"""Records in a Namespace what its label `subnet` has last decided: a Vpc, or a revocation.

A label that names a missing Subnet decides nothing. It is a typo, or a tool has applied the Namespace before
its Subnet. So the earlier decision stays in force: running Pods keep their Vpc, and a revoked namespace stays
revoked.

Admission writes the record in the same update that changes the label. So all nodes and controllers come to
the same result, also after a restart, and also if they have missed the earlier label. The record is read only
while the label's Subnet is missing.
"""

from __future__ import annotations

from typing import Final

from juneau.control.api.graph.object_index import Objects
from juneau.control.api.resources import Namespace, Subnet, Vpc
from juneau.control.api.resources.core import REVOKED
from juneau.control.api.resources.meta import GROUP

RECORD: Final = f"admitted.{GROUP}/last-decision"
"""The key of the annotation. Its value is REVOKED, or the result of `_record_of_vpc`, or empty."""


def with_record(objects: Objects, new: Namespace, old: Namespace | None) -> Namespace:
    """Return the Namespace with the record that follows from this change, whatever its author has written."""
    if old is None:
        record = ""
    elif new.subnet == old.subnet:
        record = read(old)
    else:
        # The old label counts if the new one decides nothing. It may itself rest on the old record.
        decides_nothing = names_missing_subnet(objects, new) and not says_revoked(new)
        decided = old if decides_nothing else new
        vpc = own_vpc(objects, decided)
        if is_revoked(objects, decided):
            record = REVOKED
        elif vpc is not None:
            record = _record_of_vpc(new, vpc)
        else:
            record = ""
    return _with(new, record)


def read(namespace: Namespace) -> str:
    return namespace.metadata.annotations.get(RECORD, "")


def names_missing_subnet(objects: Objects, namespace: Namespace) -> bool:
    return namespace.is_confined and objects.get(Subnet, namespace.subnet) is None


def is_revoked(objects: Objects, namespace: Namespace) -> bool:
    """Return whether an operator has denied the namespace every Vpc, and has named no Subnet since."""
    if not names_missing_subnet(objects, namespace):
        return False
    return says_revoked(namespace) or read(namespace) == REVOKED


def own_vpc(objects: Objects, namespace: Namespace) -> Vpc | None:
    """Return the Vpc of the Subnet in the namespace's label or, while that is missing, the recorded Vpc."""
    if not namespace.is_confined:
        return None
    subnet = objects.get(Subnet, namespace.subnet)
    if subnet is None:
        return recorded_vpc(objects, namespace)
    return objects.get(Vpc, subnet.spec.vpc)


def recorded_vpc(objects: Objects, namespace: Namespace) -> Vpc | None:
    """Return the Vpc that the namespace keeps whenever the Subnet in its label is missing.

    A namespace that is being deleted keeps none, so that its Subnet can be deleted without giving it one.
    """
    record = read(namespace)
    _, _, name_and_uid = record.partition("/")
    vpc = objects.get(Vpc, name_and_uid.partition("/")[0])
    if vpc is None or record != _record_of_vpc(namespace, vpc) or namespace.is_deleted:
        return None
    return vpc


def without_recorded_vpc(namespace: Namespace) -> Namespace:
    """Return the Namespace as it counts for a new Pod, which a recorded Vpc does not admit."""
    return namespace if read(namespace) == REVOKED else _with(namespace, "")


def says_revoked(namespace: Namespace) -> bool:
    """Return whether the namespace's label is REVOKED, in any letter case."""
    return namespace.subnet.lower() == REVOKED.lower()


def _record_of_vpc(namespace: Namespace, vpc: Vpc) -> str:
    """With the label's value, the record ends if the label changes without admission. With the uid, it does
    not hold for a later Vpc of the same name.
    """
    return f"{namespace.subnet}/{vpc.name}/{vpc.metadata.uid}"


def _with(namespace: Namespace, record: str) -> Namespace:
    # An outdated record is emptied and not removed, because the webhook's patch removes no annotations.
    if record == read(namespace):
        return namespace
    return namespace.with_metadata(annotations=namespace.metadata.annotations | {RECORD: record})
