"""Applies manifests to a store, with a three-way merge like `kubectl apply`.

The manifest applied last is kept in an annotation, the same one that kubectl uses. So a field that was
removed from the manifest is removed from the object, and fields that others have added stay. A field of the
manifest that others have changed gets the manifest's value again.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import Mapping
from typing import Any, Final, Literal, TypeAlias

from juneau.control.api.manifest import exported_object_cleanup
from juneau.control.api.resources import Job, Pod, Resource
from juneau.control.store.interface import AlreadyExists, Conflict, NotFound, Refused, Store, StoreError

LAST_APPLIED: Final = exported_object_cleanup.LAST_APPLIED
_POLL_S: Final = 0.05
_DELETION_TIMEOUT_S: Final = 60.0
_TRIES: Final = 100

Outcome: TypeAlias = Literal["created", "configured", "unchanged", "replaced"]


async def apply(store: Store, resource: Resource) -> Outcome:
    """Create or update an object, and return which was done. Raise StoreError if the store refuses the object
    or fails, or if the write keeps conflicting with others.

    A Pod or Job that differs is deleted and created again, because most of its fields cannot change. A change
    of a Pod that a workload, such as a Deployment, owns is refused.
    """
    written = exported_object_cleanup.as_written(resource)
    for _ in range(_TRIES):
        try:
            return await _apply(store, written)
        except (AlreadyExists, Conflict, NotFound) as error:  # a controller was faster
            last = error
        await asyncio.sleep(_POLL_S)
    raise StoreError(f"{resource}: not applied in {_TRIES} attempts: {last}")


async def _apply(store: Store, resource: Resource) -> Outcome:
    text = json.dumps(resource.to_json(), sort_keys=True)
    wanted = _annotated(resource, text)
    try:
        live = await store.get(type(resource), resource.name, resource.namespace)
    except NotFound:
        live = None

    if live is None or live.is_deleted:
        if live is not None:
            await wait_gone_soon(store, live)  # it keeps its name until its finalizers have run
        await store.create(wanted)
        return "created"

    last = live.metadata.annotations.get(LAST_APPLIED, "{}")
    if last == text and not _has_drifted(live, resource):
        return "unchanged"
    if exported_object_cleanup.as_written(live).to_json() == resource.to_json():
        return "unchanged"  # the manifest is an export of the live object

    owner = next((each for each in live.owners if each.controller), None)
    if isinstance(live, Pod) and owner:
        raise Refused(f"{live}: {owner.kind} {owner.name} makes it (change the template there)")
    if isinstance(live, Pod | Job):
        # Most of their spec is immutable.
        await replace(store, live, wanted)
        return "replaced"

    # A three-way merge, as in kubectl: remove the fields that only the last manifest had, and keep those that
    # others have set.
    merged = merge(live.to_json(), json.loads(last), wanted.to_json())
    stored = await store.update(type(live).model_validate(merged))
    if stored.metadata.resource_version == live.metadata.resource_version:
        return "unchanged"
    return "configured"


def _has_drifted(live: Resource, manifest: Resource) -> bool:
    """Return whether somebody has changed or removed a field that the manifest sets.

    A Pod or Job never counts: admission rewrites a Pod's fields, and a replacement would run either again.
    """
    if isinstance(live, Pod | Job):
        return False
    return not _contains(live.to_json(), manifest.to_json())


def _contains(live: Any, wanted: Any) -> bool:
    """Return whether the JSON value `live` is `wanted`, perhaps with further keys, such as defaults."""
    if isinstance(live, dict) and isinstance(wanted, dict):
        return all(_contains(live.get(key), value) for key, value in wanted.items())
    if isinstance(live, list) and isinstance(wanted, list):
        return len(live) == len(wanted) and all(map(_contains, live, wanted))
    return bool(live == wanted)


async def replace(store: Store, old: Resource, new: Resource) -> None:
    """Delete `old`, wait until it is gone, and create `new`. If `new` is refused, recreate `old` from its
    last applied manifest, if it has one, and raise Refused.
    """
    await store.delete(type(old), old.name, old.namespace, uid=old.metadata.uid)
    await wait_gone_soon(store, old)
    try:
        await store.create(new)
    except Refused:
        text = old.metadata.annotations.get(LAST_APPLIED)
        if text:
            await store.create(_annotated(type(old).model_validate_json(text), text))
        raise


async def wait_gone(store: Store, resource: Resource) -> None:
    """Wait until the object with this uid no longer exists."""
    while True:
        try:
            found = await store.get(type(resource), resource.name, resource.namespace)
        except NotFound:
            return
        if found.metadata.uid != resource.metadata.uid:
            return
        await asyncio.sleep(_POLL_S)


async def wait_gone_soon(store: Store, resource: Resource) -> None:
    """Wait until the object with this uid no longer exists. Raises StoreError after a minute."""
    try:
        async with asyncio.timeout(_DELETION_TIMEOUT_S):
            await wait_gone(store, resource)
    except TimeoutError:
        raise StoreError(f"{resource} is still being deleted after {_DELETION_TIMEOUT_S:g} s") from None


def merge(live: Mapping[str, Any], last: Mapping[str, Any], new: Mapping[str, Any]) -> dict[str, Any]:
    """Return `live` with the changes from the manifest `last` to `new`. Lists are replaced as a whole."""
    merged = {key: value for key, value in live.items() if key in new or key not in last}
    for key, value in new.items():
        old = live.get(key)
        if isinstance(value, dict) and isinstance(old, dict):
            before = last.get(key)
            merged[key] = merge(old, before if isinstance(before, dict) else {}, value)
        else:
            merged[key] = value
    return merged


def _annotated(resource: Resource, text: str) -> Resource:
    return resource.with_metadata(annotations=resource.metadata.annotations | {LAST_APPLIED: text})
