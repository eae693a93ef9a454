"""Decides what the lookup tells a backend about an address.

A backend learns only of Pods that have just sent it a packet. Every other address gets the same refusal,
whether a Pod has it or not, so that a backend cannot list a tenant's Pods.
"""

from __future__ import annotations

import asyncio
import json
import time
from collections.abc import Callable
from http import HTTPStatus
from ipaddress import IPv4Address
from typing import Final, NamedTuple
from urllib.parse import quote, urlencode

from juneau.base.rate_limit import RateLimit
from juneau.model import caller_addresses
from juneau.model.caller_addresses import MAX_AGE_S, RECENT_S, Calls
from juneau.model.cluster import ClusterView, Vpc
from juneau.model.index import Index
from juneau.model.pod_identity import PodIdentity

PER_CALLING_VPC: Final = 500
"""The most lookups per second that one backend can make about the addresses of one Vpc."""
PER_BACKEND: Final = 2_000
"""The most lookups per second that one backend can make in all."""
LABELS_HEADER_BYTES: Final = 2048
"""The longest value of the header Juneau-Labels, in bytes. If a Pod's labels need more, the header is empty
and Juneau-Labels-Omitted is true. nginx fails a response whose headers exceed 4 KiB.
"""

_WAIT_S: Final = 2.0
_POLL_S: Final = 0.01
_VPC_BY_RANGE: Final = Index(Vpc, lambda vpc: vpc.caller_range)


class Answer(NamedTuple):
    status: HTTPStatus
    event: str
    """The outcome, such as "found" or "over_quota". Sending this answer increases the event counter for it,
    such as `caller-lookup.found`.
    """
    headers: tuple[tuple[str, str], ...]
    body: bytes


class Quota:
    """The rate limits of all backends' lookups.

    A backend's quota has a share for each calling Vpc, so that one tenant cannot use it up for all.
    """

    def __init__(self) -> None:
        self._by_range = RateLimit(PER_CALLING_VPC)
        self._by_backend = RateLimit(PER_BACKEND)

    def take(self, now: float, backend: PodIdentity, address: IPv4Address) -> bool:
        share = backend.uid, caller_addresses.range_of(address)
        return self._by_range.take(now, share) and self._by_backend.take(now, backend.uid)


def refusal(status: HTTPStatus, event: str, message: str) -> Answer:
    body = json.dumps({"error": event, "message": message})
    return Answer(status, event, (("Cache-Control", "no-store"),), f"{body}\n".encode())


_OVER_QUOTA: Final = refusal(
    HTTPStatus.TOO_MANY_REQUESTS, "over_quota", f"too many lookups (cache each answer for {MAX_AGE_S} s)"
)
_NOT_A_CALLER: Final = refusal(
    HTTPStatus.FORBIDDEN,
    "not_a_caller_address",
    "only Pods of other Vpcs have caller addresses, and only if the Service has the annotation"
    f" juneau.loutres.me/{caller_addresses.ANNOTATION}",
)
_OTHER_NODE: Final = refusal(
    HTTPStatus.FORBIDDEN,
    "other_node",
    "such an address stands for all Pods of a Vpc on another node (use internalTrafficPolicy: Local)",
)
_UNKNOWN: Final = refusal(
    HTTPStatus.FORBIDDEN, "unknown", f"no Pod with this address has called you in the last {RECENT_S} s"
)


async def look_up(
    address: IPv4Address,
    backend: PodIdentity | None,
    calls: Calls | None,
    view: Callable[[], ClusterView],
    quota: Quota,
) -> Answer:
    """Return the HTTP answer to the Pod `backend`, which asks which Pod has the caller address `address`.

    `calls` is BPF's record of which Pods have recently called a backend. If it or `backend` is None, the
    request is refused. BPF can forward a new Pod's first packet before this process has read the daemon's
    messages about the Pod and its Vpc. So if BPF has recorded the call, wait up to 2 s for these messages.
    """
    if backend is None or calls is None:
        return _UNKNOWN
    if not quota.take(time.monotonic(), backend, address):
        return _OVER_QUOTA
    if address not in caller_addresses.SPACE:
        return _NOT_A_CALLER
    if not caller_addresses.is_of_pod(address):
        return _OTHER_NODE
    for _ in range(round(_WAIT_S / _POLL_S)):
        call = calls.recent(address, backend)
        if call is None:
            break
        vpc = view()[_VPC_BY_RANGE].get(caller_addresses.range_of(address))
        if call.pod is not None and vpc is not None:
            return _found(address, vpc, call.pod)
        await asyncio.sleep(_POLL_S)
    return _UNKNOWN


def _found(address: IPv4Address, vpc: Vpc, pod: PodIdentity) -> Answer:
    body = {
        "address": str(address),
        "vpc": vpc.name,
        "storageKey": vpc.storage_key,
        "namespace": pod.namespace,
        "name": pod.name,
        "uid": pod.uid,
        "serviceAccount": pod.service_account,
        "node": pod.node,
        "labels": dict(pod.labels),
        "maxAge": MAX_AGE_S,
    }
    names = {
        "Juneau-Vpc": vpc.name,
        "Juneau-Storage-Key": vpc.storage_key,
        "Juneau-Namespace": pod.namespace,
        "Juneau-Pod": pod.name,
        "Juneau-Pod-Uid": pod.uid,
        "Juneau-Service-Account": pod.service_account,
        "Juneau-Node": pod.node,
    }
    # Kubernetes allows no character in these names that quoting would change.
    headers = {name: quote(value, safe="") for name, value in names.items()}
    labels = urlencode(sorted(pod.labels.items()), safe="/")
    fits = len(labels) <= LABELS_HEADER_BYTES
    # Both are always sent, so that Envoy replaces what a client has written under these names.
    headers["Juneau-Labels"] = labels if fits else ""
    headers["Juneau-Labels-Omitted"] = "false" if fits else "true"
    headers["Cache-Control"] = f"max-age={MAX_AGE_S}"
    return Answer(HTTPStatus.OK, "found", tuple(headers.items()), f"{json.dumps(body)}\n".encode())
