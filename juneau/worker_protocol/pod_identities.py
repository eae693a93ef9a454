"""Which Pod is behind each interface of the node. The daemon has this table, and each worker a replica."""

from __future__ import annotations

from collections.abc import Callable

from juneau.model.pod_identity import PodIdentity, RevokedPod
from juneau.packetplane import ReturnPath


class PodIdentities:
    def __init__(self, path_of: Callable[[int], ReturnPath | None]) -> None:
        self.by_ifindex: dict[int, PodIdentity] = {}
        self.on_change: Callable[[int, PodIdentity | None], None] = lambda ifindex, pod: None
        self._path_of = path_of
        self._ifindex_by_uid: dict[str, int] = {}
        self._withheld: dict[int, tuple[ReturnPath, str]] = {}
        """The paths that have no identity because their Pod is revoked, with that Pod's UID, by ifindex."""

    def set(self, ifindex: int, pod: PodIdentity | None) -> None:
        """Record which Pod is behind an interface. Call it before the interface is connected, and with None
        after the interface was removed.
        """
        if self.by_ifindex.get(ifindex) == pod:
            return
        old = self.by_ifindex.pop(ifindex, None)
        if old is not None and self._ifindex_by_uid.get(old.uid) == ifindex:
            del self._ifindex_by_uid[old.uid]
        if pod is not None:
            self.by_ifindex[ifindex] = pod
            self._ifindex_by_uid[pod.uid] = ifindex
            self.copy_to_path(ifindex)
        self.on_change(ifindex, pod)

    def update(self, pod: PodIdentity) -> None:
        """Apply a change of labels or a revocation, if the Pod with this UID has an interface here."""
        ifindex = self._ifindex_by_uid.get(pod.uid)
        if ifindex is not None:
            self.set(ifindex, pod)

    def is_of_another(self, ifindex: int, uid: str) -> bool:
        """Return whether the interface belongs to a Pod with another UID."""
        return ifindex in self.by_ifindex and self.by_ifindex[ifindex].uid != uid

    def copy_to_path(self, ifindex: int) -> None:
        """Store the identity of the interface's Pod in the interface's `ReturnPath`, the handle for replies
        to that Pod, where services read who calls them.

        Call it for each new path. A path that already belongs to another Pod is left as it is. That of a
        revoked Pod loses its identity, also for the connections that are open.
        """
        path = self._path_of(ifindex)
        pod = self.by_ifindex.get(ifindex)
        if path is None or pod is None:
            return

        # A path of another Pod is about to be removed. Its connections must not get the new identity.
        self._forget_removed_paths()
        if self._owner_of(path) not in (None, pod.uid):
            return

        if isinstance(pod, RevokedPod):
            path.pod = None
            self._withheld[ifindex] = path, pod.uid
        else:
            path.pod = pod
            self._withheld.pop(ifindex, None)

    def _owner_of(self, path: ReturnPath) -> str | None:
        """Return the UID of the Pod that a path belongs to, or None if it has none yet."""
        if path.nic.ifindex in self._withheld:
            _, uid = self._withheld[path.nic.ifindex]
            return uid
        return path.pod.uid if path.pod else None

    def _forget_removed_paths(self) -> None:
        for ifindex, (path, _) in list(self._withheld.items()):
            if self._path_of(ifindex) is not path:
                del self._withheld[ifindex]
