"""Joins the calls that BPF has recorded with the identities of this node's Pods, for the caller lookup."""

from __future__ import annotations

import time
from collections.abc import Callable
from ipaddress import IPv4Address

from juneau.model.caller_addresses import RECENT_S, Call
from juneau.model.pod_identity import PodIdentity, RevokedPod
from juneau.packetplane.maps.callers import CallerMap


class RecentCalls:
    """Finds the Pod that has recently called a backend.

    It remembers a deleted Pod for a while, because a backend may read a short Job's request late.
    """

    def __init__(self, callers: CallerMap, clock: Callable[[], float] = time.monotonic) -> None:
        self._callers = callers
        self._clock = clock
        self._pods: dict[int, PodIdentity] = {}
        """The Pod behind each ifindex, including recently deleted ones."""
        self._ifindex_by_uid: dict[str, int] = {}
        self._deleted_at: dict[int, float] = {}
        """The monotonic time at which each recently removed interface was removed, by ifindex, the earliest
        first.
        """

    def on_pod(self, ifindex: int, pod: PodIdentity | None) -> None:
        """Record which Pod is behind an interface. None means that the interface was removed."""
        self._deleted_at.pop(ifindex, None)
        if pod is None:
            self._deleted_at[ifindex] = self._clock()
        else:
            self._pods[ifindex] = pod
            self._ifindex_by_uid[pod.uid] = ifindex
        self._forget_deleted()

    def recent(self, address: IPv4Address, backend: PodIdentity) -> Call | None:
        backend_ifindex = self._ifindex_by_uid.get(backend.uid)
        if backend_ifindex is None:
            return None
        ifindex = self._callers.recent_caller(address, backend_ifindex)
        if ifindex is None:
            return None

        caller = self._pods.get(ifindex)
        return None if isinstance(caller, RevokedPod) else Call(caller)

    def _forget_deleted(self) -> None:
        for ifindex, deleted_at in list(self._deleted_at.items()):
            if self._clock() - deleted_at <= RECENT_S:
                return
            del self._deleted_at[ifindex]
            pod = self._pods.pop(ifindex, None)
            if pod is not None and self._ifindex_by_uid.get(pod.uid) == ifindex:
                del self._ifindex_by_uid[pod.uid]
