"""Decides which Pods have an address of a VpcEndpoint with `spec.maxPodAddresses`. See decision 0081."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from datetime import datetime, timedelta
from typing import Final

from juneau.control.api.resources import Condition, Endpoint
from juneau.control.api.resources.vpc_endpoint import POD_ADDRESSES, PodAddress
from juneau.control.controllers.base import condition
from juneau.control.controllers.ipam import REUSE_DELAY_S

_DELAY: Final = timedelta(seconds=REUSE_DELAY_S)


def addresses_to_keep(
    old: Sequence[PodAddress], pods: Collection[str], limit: int, now: datetime
) -> list[PodAddress]:
    """Return the entries of `old` that the VpcEndpoint keeps. The address of a Pod that is not in `pods`, or
    that exceeds `limit`, is marked as freed, and is dropped once its reuse delay has passed.

    A Pod that comes back under its name, as in a StatefulSet, gets its freed address again.
    """
    # If the limit was lowered, the addresses in use have precedence over the freed ones.
    in_use_first = sorted(old, key=lambda entry: bool(entry.freed_at))
    current_pods = [entry.pod for entry in in_use_first if entry.pod in pods]
    allowed_pods = set(current_pods[:limit])

    kept = []
    for entry in old:
        if entry.pod in allowed_pods:  # in use, even if it was freed before
            kept.append(PodAddress(pod=entry.pod, address=entry.address))
        elif entry.freed_at is None:  # its reuse delay begins now
            kept.append(PodAddress(pod=entry.pod, address=entry.address, freed_at=now))
        elif now < entry.freed_at + _DELAY:
            kept.append(entry)
    return kept


def pods_to_assign(
    addresses: Sequence[PodAddress], backends: Mapping[str, Endpoint], limit: int
) -> list[str]:
    """Return the names of the Pods in `backends` that get a new address, ready ones first. One that is
    terminating, or is in `addresses` already, gets none.

    The result is cut so that the total stays within `limit`. Freed entries of `addresses` count towards it.
    """
    pods_with_address = {entry.pod for entry in addresses}
    waiting = [
        pod
        for pod, backend in backends.items()
        if pod not in pods_with_address and not backend.conditions.terminating
    ]
    waiting.sort(key=lambda pod: (not backends[pod].is_ready, pod))
    return waiting[: max(limit - len(addresses), 0)]


def seconds_until_release(addresses: Sequence[PodAddress], now: datetime) -> float | None:
    """Return the seconds until the reuse delay of the next freed address ends, or None if none is freed."""
    release_times = [entry.freed_at + _DELAY for entry in addresses if entry.freed_at]
    return (min(release_times) - now).total_seconds() if release_times else None


def assigned_condition(
    addresses: Sequence[PodAddress], backends: Mapping[str, Endpoint], pending_reason: str
) -> Condition:
    """Return the condition PodAddressesAssigned. It is False if a backend Pod that is not terminating lacks
    an address, or if `pending_reason` is not "". `pending_reason` explains why IPAM has not allocated one of
    the addresses yet.
    """
    pods_with_address = {entry.pod for entry in addresses if not entry.freed_at}
    missing_count = sum(
        pod not in pods_with_address and not backend.conditions.terminating
        for pod, backend in backends.items()
    )
    if pending_reason:
        return condition(POD_ADDRESSES, False, "AddressPending", pending_reason)
    if missing_count:
        freed_count = len(addresses) - len(pods_with_address)
        text = (
            f"no address is left for {missing_count} of the Service's Pods ({len(pods_with_address)} in use, "
            f"{freed_count} freed less than {REUSE_DELAY_S / 60:.0f} minutes ago): raise spec.maxPodAddresses"
        )
        return condition(POD_ADDRESSES, False, "LimitReached", text)
    return condition(POD_ADDRESSES, True, "Assigned")
