"""The result of an admission rule, and the rules for all kinds: references and immutable fields."""

from __future__ import annotations

import heapq
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import islice
from typing import Any, Final, NamedTuple, TypeAlias

from juneau.control.api.graph.deletion_protection import helm_release, is_from_git, may_be_deleted_in_use
from juneau.control.api.graph.object_index import Objects
from juneau.control.api.graph.references import referenced_keys
from juneau.control.api.manifest.manifest_errors import did_you_mean
from juneau.control.api.mutation import namespace_decision
from juneau.control.api.resources import (
    ANNOTATION,
    ANNOTATIONS,
    BY_KIND,
    LABELS,
    Key,
    LabelSelector,
    Namespace,
    Pod,
    Resource,
    Subnet,
)
from juneau.control.api.resources.meta import IMMUTABLE
from juneau.model.cluster import DEFAULT_SUBNET, DEFAULT_VPC

_BOOTSTRAP_OBJECTS: Final = (Key("Vpc", DEFAULT_VPC), Key("Subnet", DEFAULT_SUBNET))
"""The objects that the controller creates at its start. They are missing only just after installation, which
must not block Pods.
"""
_MAX_SUGGESTIONS: Final = 10
_MAX_REPORTED: Final = 20
"""The most refusals, or warnings, that are reported for one request."""


class Refusal(NamedTuple):
    """A reason to refuse a change, or a warning about one. `hint` tells the author what to do."""

    cause: str
    hint: str = ""
    because: tuple[Key, ...] = ()
    """The other objects that the refusal depends on. A webhook reads them again, because its cache may be
    stale.
    """
    waits: bool = False
    """Whether a change of other objects, usually the creation of one, can resolve the refusal. If so,
    admission lets the change pass with a warning, and the object stays pending. A dry run of a complete set
    of manifests (`admission.check`) reports an error instead.
    """
    meanwhile: str = ""
    """The advice that replaces `hint` when admission only warns, because a later change of other objects can
    resolve the refusal (`waits`). If it is "", `hint` is used.
    """

    def __str__(self) -> str:
        return f"{self.cause} ({self.hint})" if self.hint else self.cause

    @property
    def message(self) -> str:
        """The cause and the hint as the message of a condition."""
        return f"{self.cause}: {self.hint}" if self.hint else self.cause

    def as_warning(self) -> Refusal:
        return self._replace(cause=f"{self.cause}, so it waits", hint=self.meanwhile or self.hint)


Warnings: TypeAlias = list[Refusal] | None
"""A list that collects the warnings of admission. With None, warnings are not computed."""
Choices: TypeAlias = Callable[[str], Iterable[Key]] | None
"""A function from the name of a kind to the keys of the objects that a hint may suggest in place of a missing
object of that kind. With None, a hint may suggest any existing one.
"""


def truncate_refusals(refusals: Iterable[Refusal]) -> list[Refusal]:
    """Return the first 20 (`_MAX_REPORTED`) refusals. If there are more, append one that says so. Rules are
    generators, so the rest are never computed.
    """
    first_refusals = list(islice(refusals, _MAX_REPORTED + 1))
    if len(first_refusals) > _MAX_REPORTED:
        return [*first_refusals[:_MAX_REPORTED], Refusal("further problems are not listed")]
    return first_refusals


class Denied(ValueError):
    """The error for a refused change. Its message names the object and all causes."""

    def __init__(self, resource: Resource, refusals: Sequence[Refusal]) -> None:
        super().__init__(f"{resource}: {'; '.join(map(str, refusals))}")
        self.because = frozenset(key for refusal in refusals for key in refusal.because)


def check_references(
    objects: Objects, new: Resource, old: Resource | None, choices: Choices = None
) -> Iterator[tuple[Key, Refusal]]:
    """Yield the key of each object that `new` needs and that is missing or being deleted, with a refusal.

    References that `old` already had are not checked, nor are those to Vpc and Subnet `default`. An object
    that is being deleted is accepted if it owns `new`, or if `new` is namespaced and a deployment tool may
    have deleted the object while in use. `choices` limits the objects that a hint suggests instead.
    """
    old_targets = {key for _, key in referenced_keys(old)} if old else set()
    required = [(reference.field, key) for reference, key in referenced_keys(new) if reference.required]

    # A new Pod also needs the Vpc of its Subnet, which it does not name itself.
    subnet = objects.get(Subnet, new.subnet) if isinstance(new, Pod) and old is None else None
    if subnet is not None:
        vpc = Key("Vpc", subnet.spec.vpc)
        if objects.at(vpc) is None:
            required.append((f"spec.vpc of {subnet}", vpc))
        yield from _check_vpc_not_deleted(objects, new, subnet)
        yield from _check_subnet_not_uninstalled(objects, subnet)
    for field, key in required:
        if new.namespaced and _is_label_of_revoked(objects, key, new.namespace):
            continue  # the name is no missing object but a revocation, which the rules of tenancy report
        if key in old_targets:
            continue  # a reference that has broken since must not block other changes of the object
        if key in _BOOTSTRAP_OBJECTS:
            continue  # Vpc and Subnet `default` are missing only until the controller has started
        if _is_usable_while_deleted(objects.at(key), new):
            continue
        refusal = check_exists(objects, field, key, choices)
        if refusal is None:
            continue
        if isinstance(new, Pod):
            # A Pod cannot wait: its spec is immutable, so it cannot be mutated for its Subnet later.
            refusal = refusal._replace(waits=False)
        yield key, refusal


def _check_vpc_not_deleted(objects: Objects, pod: Resource, subnet: Subnet) -> Iterator[tuple[Key, Refusal]]:
    """Refuse a new Pod whose Subnet still exists, but whose Vpc is being deleted."""
    key = Key("Vpc", subnet.spec.vpc)
    vpc = objects.at(key)
    if vpc is None or not vpc.is_deleted or subnet.is_deleted:
        return  # `check_references` itself deals with a missing Vpc, and with a Subnet that is being deleted
    if not _is_usable_while_deleted(vpc, pod):
        # The message does not name the Vpc, because it may be another tenant's.
        yield key, Refusal(f"the Vpc of {subnet} is being deleted", "choose another Subnet", because=(key,))


def _check_subnet_not_uninstalled(objects: Objects, subnet: Subnet) -> Iterator[tuple[Key, Refusal]]:
    """Refuse a new Pod if Helm has deleted its Subnet, and all Pods there are ending.

    Suppose a Helm release is uninstalled and at once installed again. Helm then adopts the old objects that
    are still being deleted. A Pod of the new release would keep the old Vpc alive, with the key to its stored
    data.
    """
    is_deleted_by_helm = subnet.is_deleted and helm_release(subnet) and not is_from_git(subnet)
    if not is_deleted_by_helm:
        return
    if all(pod.is_deleted or pod.has_ended for pod in objects.referring(Pod, subnet)):
        hint = "wait until it is gone, and install or upgrade the release again"
        yield subnet.key, Refusal(f"{subnet} and all its Pods are being deleted", hint, because=(subnet.key,))


def _is_label_of_revoked(objects: Objects, key: Key, namespace_name: str) -> bool:
    """Return whether the namespace is revoked, and `key` has the value of its label `subnet` as its name."""
    namespace = objects.get(Namespace, namespace_name)
    if namespace is None or key.name != namespace.subnet:
        return False
    return namespace_decision.is_revoked(objects, namespace)


def _is_usable_while_deleted(used: Resource | None, new: Resource) -> bool:
    """Return whether `used` is being deleted, and `new` may use it anyway.

    That is so if `used` owns `new`. It is also so if `new` is namespaced and a deployment tool may have
    deleted `used` while in use, because workloads must be able to replace their Pods.
    """
    if used is None or not used.is_deleted:
        return False
    return new.is_owned_by(used) or (new.namespaced and may_be_deleted_in_use(used))


def check_exists(objects: Objects, field: str, key: Key, choices: Choices = None) -> Refusal | None:
    """Return a refusal if the object `key`, which `field` names, is missing or being deleted, and otherwise
    None. `choices` limits the existing objects that the hint suggests instead.
    """
    target = objects.at(key)
    if target is None:
        # The object may be created later, so admission only warns (`waits`), with the hint `meanwhile`.
        candidates = choices(key.kind) if choices else objects.keys(BY_KIND[key.kind])
        alternatives = _suggest_alternatives(candidates)
        return Refusal(
            f"{field}: there is no {key}",
            f"create it first{alternatives}",
            because=(key,),
            waits=True,
            meanwhile=f"create it{alternatives}",
        )
    if target.is_deleted:
        return Refusal(
            f"{field}: {key} is being deleted", "wait until it is gone, and create it again", because=(key,)
        )
    return None


def _suggest_alternatives(candidates: Iterable[Key]) -> str:
    """Return the end of a hint that lists the first few candidates by name, or "" if there are none."""
    first_keys = heapq.nsmallest(_MAX_SUGGESTIONS + 1, candidates)
    if not first_keys:
        return ""
    names = ", ".join(key.name for key in first_keys[:_MAX_SUGGESTIONS])
    ellipsis = ", …" if len(first_keys) > _MAX_SUGGESTIONS else ""
    return f", or name another: {names}{ellipsis}"


def check_unknown_keys(new: Resource, old: Resource | None) -> Iterator[Refusal]:
    """Refuse unknown annotations with juneau's prefix, because they would have no effect.

    Unknown labels are refused only on kinds whose labels juneau reads. On other kinds they may be meant for
    selectors. Keys that the object already had are accepted, or else no other field of it could be updated.
    """
    known_labels = LABELS.get(new.kind, ())
    groups = [("annotation", "annotations", ANNOTATIONS.get(new.kind, ()))]
    if known_labels:
        groups.append(("label", "labels", known_labels))
    for key_type, field, known_keys in groups:
        old_names = getattr(old.metadata, field) if old else ()
        for name in getattr(new.metadata, field):
            key = name.removeprefix(ANNOTATION)
            has_our_prefix = key != name
            if not has_our_prefix or key in known_keys or name in old_names:
                continue
            if known_keys:
                hint = did_you_mean(key, known_keys)
            elif key in known_labels:  # the kind has no annotations of juneau, but a label of this name
                hint = "write it as a label"
            else:
                hint = f"juneau reads none of a {new.kind}"
            yield Refusal(f"{key_type} {name}: unknown", hint)


def check_match_expressions(where: str, selector: LabelSelector) -> Iterator[Refusal]:
    """Refuse each expression of the selector at the JSON path `where` whose values do not fit its
    operator.
    """
    for expression in selector.match_expressions:
        if not expression.is_valid:
            verb = "has" if expression.values else "needs"
            hint = "In and NotIn have values, Exists and DoesNotExist have none"
            yield Refusal(f"{where}: {expression.key} {expression.operator} {verb} values", hint)


def check_immutable_fields(new: Any, old: Any) -> Iterator[Refusal]:
    """Refuse changes of fields that are immutable."""
    for name, field in type(new.spec).model_fields.items():
        if IMMUTABLE in field.metadata and getattr(new.spec, name) != getattr(old.spec, name):
            before = _format_value(getattr(old.spec, name))
            after = _format_value(getattr(new.spec, name))
            cause = f"spec.{field.alias or name} cannot be changed from {before} to {after}"
            if new.key in _BOOTSTRAP_OBJECTS:  # Vpc and Subnet `default` cannot be replaced
                yield Refusal(cause, f"write {before}, as the installation has")
            else:
                yield Refusal(cause, f"create another {new.kind} instead")


def _format_value(value: object) -> str:
    return ", ".join(map(str, value)) if isinstance(value, tuple) else str(value)
