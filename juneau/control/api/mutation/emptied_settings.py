"""Keeps a map in a service's settings empty, where server-side apply has turned it into null.

Suppose a manifest changes `allow: {a: 1}` to `allow: {}`. Server-side apply, which Helm 4 and Flux use, then
sends `allow: null` to admission (seen in Kubernetes 1.34). For a service, null may mean that there is no
allowlist at all. See decision 0135.
"""

from __future__ import annotations

from typing import Any

from juneau.control.api.resources import Subnet, Vpc


def with_emptied_maps(new: Vpc | Subnet, old: Vpc | Subnet) -> Vpc | Subnet:
    """Return `new` with an empty map for each null in its settings where `old` has a map with entries."""
    settings = _restored(new.spec.virtual_services, old.spec.virtual_services)
    if settings == new.spec.virtual_services:
        return new
    return new.model_copy(update={"spec": new.spec.model_copy(update={"virtual_services": settings})})


def _restored(new: Any, old: Any) -> Any:
    if not isinstance(old, dict) or not old:
        return new
    if new is None:
        return {}
    if not isinstance(new, dict):  # lists too, because server-side apply replaces them as a whole
        return new
    return {key: _restored(value, old.get(key)) for key, value in new.items()}
