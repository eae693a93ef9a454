"""Warnings about the labels, annotations and selectors on which isolation rests.

Kubernetes accepts any key and an empty value, and an object without juneau's key is in the cluster network.
So a typo, or a template variable without a value, would widen access without an error.
docs/reference/tenancy.md lists these keys.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from difflib import SequenceMatcher
from itertools import islice
from typing import Final

from juneau.control.api.admission import tenancy
from juneau.control.api.admission.refusal_and_common_rules import Refusal
from juneau.control.api.graph.object_index import Objects
from juneau.control.api.resources import (
    ANNOTATION,
    ANNOTATIONS,
    LABELS,
    Namespace,
    Pod,
    Resource,
    Service,
    Subnet,
    Vpc,
)
from juneau.control.api.resources.core import CONSUMERS
from juneau.model.tenant_trust import Tenancy

_OUR_WORDS: Final = re.compile("juneau|loutres", re.IGNORECASE)
"""The words that make a key look like one of juneau's. The webhook's match conditions have the same pattern.
"""
_MAX_COMPARED_KEYS: Final = 8
"""The most new label and annotation keys of one object that are checked for a misspelt prefix, because a
tenant can write thousands. Only keys that contain "juneau" or "loutres", in any case, count.
"""
_MIN_SIMILARITY: Final = 0.9
_CONSUMERS: Final = ANNOTATION + CONSUMERS
_POD_SECURITY: Final = "pod-security.kubernetes.io/enforce"


def find_warnings(objects: Objects, new: Resource, old: Resource | None, rules: Tenancy) -> Iterator[Refusal]:
    """Yield a warning for each way in which a change may weaken isolation by mistake. `new` is the object
    after mutation.
    """
    match new:
        case Pod():
            yield from _warn_of_misspelt_keys(new, old)
            yield from _warn_of_empty_annotation(new, old, "subnet")
        case Service():
            yield from _warn_of_misspelt_keys(new, old)
            yield from _warn_of_empty_annotation(new, old, "vpc")
            yield from _warn_of_empty_consumer_list(new, old if isinstance(old, Service) else None)
        case Namespace():
            yield from _namespace_warnings(objects, new, old if isinstance(old, Namespace) else None, rules)
        case Vpc() | Subnet() if (
            rules.strict and _selects_all_namespaces(new) and not _selects_all_namespaces(old)
        ):
            cause = "spec.allowedNamespaces is empty, so it selects every namespace"
            yield Refusal(cause, "with tenancy.strict, leave it out to admit only labelled namespaces")


def _namespace_warnings(
    objects: Objects, new: Namespace, old: Namespace | None, rules: Tenancy
) -> Iterator[Refusal]:
    yield from _warn_of_misspelt_keys(new, old)
    lost_label = tenancy.check_label_not_lost(new, old)
    if lost_label:
        yield lost_label
    if old is not None:
        yield from _warn_if_no_longer_excluded(objects, new, old)
    if rules.strict and _is_confined_but_privileged(new) and not (old and _is_confined_but_privileged(old)):
        cause = f"label {_POD_SECURITY} is not baseline or restricted, so Pods may leave their Subnet"
        yield Refusal(cause, "set it, unless that is the default of the cluster")


def _warn_of_misspelt_keys(new: Resource, old: Resource | None) -> Iterator[Refusal]:
    """Warn of each added label or annotation whose key resembles one of juneau's, but lacks its exact prefix.
    Another rule refuses unknown keys that have the prefix.
    """
    known = (*ANNOTATIONS.get(new.kind, ()), *LABELS.get(new.kind, ()))
    names = {*new.metadata.labels, *new.metadata.annotations}
    if old is not None:
        names -= {*old.metadata.labels, *old.metadata.annotations}
    suspects = (name for name in sorted(names) if _OUR_WORDS.search(name) and not name.startswith(ANNOTATION))
    for name in islice(suspects, _MAX_COMPARED_KEYS):
        meant = next((key for key in known if _resembles(name.lower(), key)), "")
        if meant:
            what = "label" if new.kind in LABELS else "annotation"
            yield Refusal(f"{name} has no effect", f"did you mean the {what} {ANNOTATION}{meant}?")


def _resembles(name: str, key: str) -> bool:
    return (
        name.endswith(f"/{key}") or SequenceMatcher(None, name, ANNOTATION + key).ratio() >= _MIN_SIMILARITY
    )


def _warn_of_empty_annotation(new: Pod | Service, old: Resource | None, key: str) -> Iterator[Refusal]:
    if old is None and new.metadata.annotations.get(ANNOTATION + key) == "":
        cause = f"annotation {ANNOTATION}{key} is empty, so the {new.kind} is in the cluster network"
        yield Refusal(cause, "give it a name, or leave it out")


def _warn_of_empty_consumer_list(new: Service, old: Service | None) -> Iterator[Refusal]:
    text = new.metadata.annotations.get(_CONSUMERS)
    if text is None or new.allowed_consumers or not new.shared:
        return
    if old is not None and old.shared and old.metadata.annotations.get(_CONSUMERS) == text:
        return
    cause = f"annotation {_CONSUMERS} names no Vpc, so the Service is open to every Vpc with consume"
    yield Refusal(cause, f"to share it with none, remove {ANNOTATION}shared-service")


def _warn_if_no_longer_excluded(objects: Objects, new: Namespace, old: Namespace) -> Iterator[Refusal]:
    """Warn if `spec.allowedNamespaces` of a Vpc or Subnet now selects the namespace, because a label that a
    NotIn or DoesNotExist expression excluded was removed or changed.
    """
    labels = new.labels
    lost = {key for key, value in old.labels.items() if labels.get(key) != value}
    places: list[Vpc | Subnet] = [*objects.all(Vpc), *objects.all(Subnet)] if lost else []
    for place in places:
        selector = place.spec.allowed_namespaces
        if selector is None or not selector.matches(labels):
            continue
        for each in selector.match_expressions:
            if each.operator in ("NotIn", "DoesNotExist") and not each.matches(old.labels):
                cause = f"its label {each.key} no longer excludes it from spec.allowedNamespaces of {place}"
                yield Refusal(cause, because=(place.key,))


def _is_confined_but_privileged(namespace: Namespace) -> bool:
    return namespace.is_confined and namespace.labels.get(_POD_SECURITY) not in ("baseline", "restricted")


def _selects_all_namespaces(place: Resource | None) -> bool:
    selector = place.spec.allowed_namespaces if isinstance(place, Vpc | Subnet) else None
    return selector is not None and selector.is_empty
