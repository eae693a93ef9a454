"""Keeps a map in a service's settings empty, where server-side apply has turned it into null.

Suppose a manifest changes `allow: {a: 1}` to `allow: {}`. Server-side apply, which Helm 4 and Flux use, then
sends `allow: null` to admission (seen in Kubernetes 1.34). For a service, null may mean that there is no
allowlist at all.

Settings have no schema, so the API server would store that null. The webhook changes it into `{}`, but only
if the stored value is a map with entries. It cannot tell whether the client has written the null on purpose,
so such a client must apply it a second time, or remove the setting. That errs towards less access.

We rejected these alternatives:

- Dropping all empty maps in the tenant's chart. An emptied allowlist would be gone, and a Subnet would
  inherit its Vpc's map again.
- Refusing the change. Helm reuses the values of a failed upgrade, so one refusal would block each later
  upgrade, including a revocation.
- Marking each service's settings as atomic in the CRD. Two managers of different settings, such as Helm and
  kubectl, would begin to conflict.
"""

from __future__ import annotations

from typing import Any

from juneau.control.api.resources import Subnet, Vpc


def with_emptied_maps(new: Vpc | Subnet, old: Vpc | Subnet) -> Vpc | Subnet:
    """Return `new` with an empty map for each null in its settings where `old` has a map with entries."""
    settings = _with_nulls_as_empty_maps(new.spec.virtual_services, old.spec.virtual_services)
    if settings == new.spec.virtual_services:
        return new
    return new.model_copy(update={"spec": new.spec.model_copy(update={"virtual_services": settings})})


def _with_nulls_as_empty_maps(new: Any, old: Any) -> Any:
    """Return the JSON value `new`, with {} for each null at whose path `old` has a map with entries."""
    if not isinstance(old, dict) or not old:
        return new
    if new is None:
        return {}
    if not isinstance(new, dict):  # lists too, because server-side apply replaces them as a whole
        return new
    return {key: _with_nulls_as_empty_maps(value, old.get(key)) for key, value in new.items()}
