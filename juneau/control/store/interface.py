"""The `Store` protocol and its errors. A store behaves like a Kubernetes API server."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable, Mapping, Sequence
from contextvars import ContextVar
from typing import Final, Generic, Literal, NamedTuple, Protocol

from juneau.control.api.resources import EndpointSlice, R
from juneau.control.api.watch_selectors import EVERYTHING, Selector

on_watch_open: ContextVar[Callable[[], None]] = ContextVar("on_watch_open", default=lambda: None)
"""The function that a store calls, in the task of a watch, when the server has accepted that watch. The first
event may come a minute later.
"""


NOT_SERVED: Final = -1
"""The placeholder for the resource version of a list if the kind belongs to another project's CRD, and the
cluster lacks that CRD. Such a list is empty.
"""


class StoreError(Exception):
    """A request failed."""

    seconds = 0.0
    """The least number of seconds to wait before the next request."""


class Unavailable(StoreError):
    """The store did not respond."""


class Busy(StoreError):
    """The server is throttling requests, and has sent Retry-After."""

    def __init__(self, message: str, seconds: float) -> None:
        super().__init__(message)
        self.seconds = seconds


class NotFound(StoreError):
    pass


class UnknownPath(StoreError):
    """The server does not serve the kind in this apiVersion."""


class AlreadyExists(StoreError):
    pass


class Conflict(StoreError):
    """The object has changed since it was read: read it again."""


class Refused(StoreError):
    """Admission refuses the request; the message says what to change."""


class BadRequest(Refused):
    """The server does not support the request, such as a selector for this field."""


class Expired(StoreError):
    """The changes since this resource version are no longer known: list again."""


class Listing(NamedTuple, Generic[R]):
    items: Sequence[R]
    resource_version: int
    """The version from which to start watching."""


class Versions(NamedTuple):
    by_name: Mapping[str, int]
    """The resource version of each object, by its `listed_name`."""
    resource_version: int
    """The store's resource version at the time when the objects' names and versions were listed."""


def listed_name(name: str, namespace: str, listed_namespace: str) -> str:
    """Return an object's key in `Versions.by_name`. Only in a list of all namespaces is it NAMESPACE/NAME."""
    if namespace and not listed_namespace:
        return f"{namespace}/{name}"
    return name


class Event(NamedTuple, Generic[R]):
    """A change of an object, or a bookmark, which has no object and only advances the resource version."""

    type: Literal["ADDED", "MODIFIED", "DELETED", "BOOKMARK"]
    resource_version: int
    resource: R | None = None


class Store(Protocol):
    """The operations on stored objects.

    All methods raise StoreError if the store does not respond. A write may have happened nevertheless.
    """

    async def get(self, kind: type[R], name: str, namespace: str = "") -> R:
        """Return one object. Raise NotFound if it does not exist."""

    async def list(self, kind: type[R], selector: Selector = EVERYTHING) -> Listing[R]:
        """Return the objects of `kind` that `selector` matches, in all namespaces, and the resource version
        from which to watch them.
        """

    async def versions(self, kind: type[R], namespace: str) -> Versions:
        """Return the names and versions of a namespace's objects, by a consistent read of metadata.

        If `namespace` is "", return those of all objects of the kind.
        """

    async def current_version(self, kind: type[R]) -> int:
        """Return the resource version that a list of `kind` would have now, without reading its objects."""

    async def create(self, resource: R, manager: str = "juneau") -> R:
        """Create an object. `manager` is the field manager, which a Kubernetes API server records.

        Raise AlreadyExists if the name is taken, and Refused if admission rejects the object.
        """

    async def update(self, resource: R) -> R:
        """Write metadata and spec, if the object has not changed since `resource` was read.

        Kubernetes' own kinds may come without a resource version; then they are written in any case. Removing
        the last finalizer of a deleted object removes the object.

        Raise NotFound if the object is gone, Conflict if it has changed, and Refused if admission rejects the
        change.
        """

    async def update_status(self, resource: R) -> R:
        """Write only the status. Like `update`, this fails if the object is gone or has changed since it was
        read.
        """

    async def apply(self, resource: R, manager: str) -> R:
        """Write the owners, and the fields of the spec that `resource` sets, by server-side apply. Others
        stay as they are.

        The field manager `manager` must set the same fields each time. Like `update`, this fails if the
        object is gone or has changed since it was read.
        """

    async def apply_status(self, resource: R, manager: str) -> R:
        """Write the status by server-side apply, with `manager` as the field manager of all its fields. Like
        `update`, this fails if the object is gone or has changed since it was read.
        """

    async def annotate(self, resource: R) -> R:
        """Merge the annotations of `resource` into the stored object, and change nothing else. Like `update`,
        this fails if the object is gone or has changed since it was read.
        """

    async def remove_annotation(self, resource: R, key: str) -> R:
        """Remove one annotation, as `remove_label` removes a label."""

    async def label(self, resource: R) -> R:
        """Merge the labels of `resource` into the stored object, and change nothing else. Like `update`, this
        fails if the object is gone or has changed since it was read.
        """

    async def remove_label(self, resource: R, key: str) -> R:
        """Remove one label, and change nothing else. Like `update`, this fails if the object is gone or has
        changed since it was read.
        """

    async def set_endpoints(self, resource: EndpointSlice) -> EndpointSlice:
        """Replace the endpoints of a slice, and change nothing else. Like `update`, this fails if the object
        is gone or has changed since it was read.
        """

    async def delete(self, kind: type[R], name: str, namespace: str = "", *, uid: str = "") -> None:
        """Delete an object; with `uid`, only if it has this uid. It stays until its finalizers are removed.

        Raises NotFound, Refused, or Conflict if the object has another uid.
        """

    def watch(
        self, kind: type[R], resource_version: int, selector: Selector = EVERYTHING
    ) -> AsyncGenerator[Event[R], None]:
        """Yield the changes after `resource_version`. If that is 0, yield the present objects first.

        An object that begins to match `selector` is ADDED; one that no longer does is DELETED. The server may
        end the watch at any time; then watch again from the last version seen. Raise Expired if the watch
        cannot continue from that version; then list again.
        """
