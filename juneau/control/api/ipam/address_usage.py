"""How full a Subnet or a Vpc's endpoint pool is, as their status shows it."""

from __future__ import annotations

from typing import Final

from juneau.control.api.resources import Condition, Resource, Subnet, Vpc
from juneau.control.api.resources.vpc import ADDRESSES_AVAILABLE, AddressUsage

_ALMOST_FULL: Final = 0.8
"""The fraction of used addresses at which the condition AddressesAvailable becomes False."""
_LARGE_SHARE: Final = 0.05
_LARGE_COUNT: Final = 8
"""A large change is one of `_LARGE_SHARE` of the pool, and of this many addresses. By the share alone, each
Pod of a small Subnet would be one.
"""


def availability_condition(owner: Subnet | Vpc, usage: AddressUsage) -> Condition:
    """Return the condition AddressesAvailable for this usage. It is False once 80 % (`_ALMOST_FULL`) of the
    addresses are in use. Its reason is then AlmostFull, or Exhausted if none is free.

    Its message has no counts, so that the condition changes only when its reason does.
    """
    if usage.used < _ALMOST_FULL * (usage.used + usage.free):
        return Condition(type=ADDRESSES_AVAILABLE, status="True", reason="Available")
    if usage.free:
        reason = "AlmostFull"
        amount = f"at least {_ALMOST_FULL:.0%} of the"
    else:
        reason = "Exhausted"
        amount = "all"
    if isinstance(owner, Subnet):
        message = f"{amount} addresses are in use: delete Pods, or use another Subnet"
    else:
        message = f"{amount} addresses of spec.endpointPool are in use: add a CIDR to it"
    return Condition(type=ADDRESSES_AVAILABLE, status="False", reason=reason, message=message)


def differs_much(shown: AddressUsage | None, actual: AddressUsage | None) -> bool:
    """Return whether the address counts that a status shows (`shown`) are so far from the `actual` ones that
    they would mislead its reader. None stands for no counts.
    """
    if shown is None or actual is None:
        return shown != actual
    capacity = actual.used + actual.free
    # The difference must be large both as a share of the pool and as a number. By the share alone, each new
    # Pod of a small Subnet would be a large difference.
    return abs(actual.free - shown.free) >= max(_LARGE_SHARE * capacity, _LARGE_COUNT)


def only_usage_differs(old: Resource | None, new: Resource | None) -> bool:
    """Return whether two versions of a Subnet or Vpc differ only in `status.addresses`.

    Such a change comes with each new Pod, and concerns no other object.
    """
    if not isinstance(old, Subnet | Vpc) or not isinstance(new, Subnet | Vpc):
        return False
    if old.status.addresses == new.status.addresses:
        return False

    # Undo the change of the usage, and the new resourceVersion that comes with it. Then compare the rest.
    status = new.status.model_copy(update={"addresses": old.status.addresses})
    metadata = new.metadata.model_copy(update={"resource_version": old.metadata.resource_version})
    return (
        dict(status) == dict(old.status)
        and dict(metadata) == dict(old.metadata)
        and dict(new.spec) == dict(old.spec)
    )
