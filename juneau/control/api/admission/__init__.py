"""Admission validates and mutates each change of an object, before the change is stored.

A lab and a cluster must accept the same manifests. So the rules are pure functions of the new object, the old
one and an `Objects` index, and both the embedded store and the webhooks call them. Rules about one object
alone are in the models, from which the CRD schemas are generated.

Start with `Admission.__call__`. It checks the size limits, mutates the object, runs the rule of its kind, and
then collects warnings. A rule is a generator of `Refusal`s (see `refusal_and_common_rules.py`).

A change must keep these properties. The size limits run first, because they bound the work of all other
rules. Tools apply objects in any order, so a missing object usually causes only a warning. An update that
changes only the finalizers passes, so that an object that has become invalid can be deleted. A message about
a namespaced object names no object of another tenant.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import tee
from pkgutil import resolve_name
from typing import Any, Final

from juneau.control.api.admission import (
    bandwidth,
    isolation_warnings,
    leftover_grants,
    size_limits,
    tenancy,
    vpc_storage_keys,
)
from juneau.control.api.admission import warnings as admission_warnings
from juneau.control.api.admission.cluster_network_policies import validate_cluster_network_policy
from juneau.control.api.admission.network_policy_limits import validate_network_policy
from juneau.control.api.admission.refusal_and_common_rules import (
    Denied,
    Refusal,
    Warnings,
    check_immutable_fields,
    check_references,
    check_unknown_keys,
    truncate_refusals,
)
from juneau.control.api.cluster_settings import Installation
from juneau.control.api.conversion import recorded_addresses
from juneau.control.api.graph.deletion_protection import (
    FINALIZER,
    blocking_users,
    helm_release,
    is_from_git,
    live_root_owner,
    opts_out_of_pruning,
)
from juneau.control.api.graph.object_index import Objects
from juneau.control.api.graph.references import PROTECTED
from juneau.control.api.manifest.manifest_errors import Manifest, ManifestError, Problem
from juneau.control.api.mutation.keep_injected_fields import keep_additions
from juneau.control.api.mutation.pod_subnet_and_dns import missing_address, mutate_pod
from juneau.control.api.mutation.restored_route_tables import without_earlier_owner
from juneau.control.api.mutation.service_labels import mutate_service
from juneau.control.api.resources import (
    ALL,
    ClusterNetworkPolicy,
    CustomResource,
    Key,
    Namespace,
    NetworkPolicy,
    Pod,
    Resource,
    Service,
    Vpc,
    creation_order,
)
from juneau.deprecated import forward
from juneau.model.cluster import DEFAULT_SUBNET, DEFAULT_VPC

__all__ = ["RULES", "Admission", "Denied", "Refusal", "Warnings", "check"]

RULES: Final[dict[str, Callable[[Objects, Any, Any, Installation], Iterator[Refusal]]]] = {
    kind.__name__: resolve_name(kind.registration.admission) for kind in ALL if kind.registration.admission
}
"""The validation function of each kind that has one. Its arguments are the stored objects, the new object,
the old one or None, and the installation.
"""

_MAX_LISTED_USERS: Final = 3


class Admission:
    """Admits or denies each change of a store. It implements `store.embedded.Admit`."""

    def __init__(self, installation: Installation) -> None:
        self._installation = installation

    def __call__(
        self, objects: Objects, new: Resource | None, old: Resource | None, warnings: Warnings = None
    ) -> Resource | None:
        """Return the object to store, or None for a deletion. Raise Denied if the change is refused.

        `new` is None for a deletion, and `old` is None for a creation. Warnings about an admitted change are
        appended to `warnings`.
        """
        if new is None:
            assert old is not None
            _deny_or_warn(old, _check_deletion(objects, old), warnings)
            if warnings is not None:
                warnings += truncate_refusals(leftover_grants.warnings(objects, old))
            return None
        _deny_or_warn(new, size_limits.check_growth(objects, new, old), warnings)
        made = self._mutated(objects, new, old)
        found = (refusal for _, refusal in _check_change(objects, made, old, self._installation))
        _deny_or_warn(made, (each.as_warning() if each.waits else each for each in found), warnings)
        if warnings is not None:
            warnings += truncate_refusals(
                isolation_warnings.find_warnings(objects, made, old, self._installation.tenancy)
            )
            warnings += truncate_refusals(
                admission_warnings.find_warnings(objects, new, made, old, self._installation)
            )
            if old is None:
                warnings[:] = [each for each in warnings if not _awaits_own_release(objects, made, each)]
        return made

    @property
    def restricts_placement(self) -> bool:
        return self._installation.restricts_placement

    def too_early(self, objects: Objects, new: Resource | None) -> str:
        """Return why the creation of `new` must wait for juneau's controllers, or "" if it need not. Only a
        Pod can have to wait: for an address that its mutation needs from the status of its Subnet.
        """
        return missing_address(objects, new, self._installation) if isinstance(new, Pod) else ""

    def _mutated(self, objects: Objects, new: Resource, old: Resource | None) -> Resource:
        if isinstance(new, Pod):
            if isinstance(old, Pod):
                return keep_additions(objects, new, old, self._installation)
            return mutate_pod(objects, new, self._installation)
        if isinstance(new, Service):
            return mutate_service(objects, new, old, self._installation.tenancy)
        if isinstance(new, Vpc) and isinstance(old, Vpc):
            new = vpc_storage_keys.with_key_kept(new, old)
        if isinstance(new, Vpc):
            new = bandwidth.with_limits_recorded(new, old)
        new = without_earlier_owner(objects, new, old)
        if type(new) not in PROTECTED or FINALIZER in new.metadata.finalizers or (old and old.is_deleted):
            return new
        return new.with_metadata(finalizers=(*new.metadata.finalizers, FINALIZER))


def _awaits_own_release(objects: Objects, new: Resource, warning: Refusal) -> bool:
    """Return whether a warning is about a missing object that the Helm release of `new` is about to create.

    Helm creates a Namespace before its Subnet, and a Subnet before its Vpc. We cannot see the rest of a
    release, so we go by the name: the tenant's chart, like most, names its objects after the release.
    """
    release = helm_release(new)
    if not release:
        return False
    missing = (key for key in warning.because if objects.at(key) is None)
    return any(key.name == release[0] or key.name.startswith(f"{release[0]}-") for key in missing)


def _deny_or_warn(changed: Resource, refusals: Iterable[Refusal], warnings: Warnings) -> None:
    """Raise Denied for the object `changed` if any refusal is final, that is, lacks the flag `waits`, which
    says that a later change of other objects can resolve it. Otherwise append the first 20 refusals to
    `warnings`, with a note if there are more.
    """
    one, other = tee(refusals)
    found = truncate_refusals(refusal for refusal in one if not refusal.waits)
    if found:
        raise Denied(changed, found)
    if warnings is not None:
        warnings += truncate_refusals(other)


def check(manifests: Sequence[Manifest], installation: Installation, objects: Objects) -> list[Problem]:
    """Dry-run the creation or update of these objects, and return the warnings. Raise ManifestError with all
    problems.

    `objects` are the existing ones, and are modified. No further objects will be applied, so a reference to a
    missing object is an error too.
    """
    problems: dict[int, list[Problem]] = {}
    warnings: list[Problem] = []
    first: dict[Key, str] = {}
    reported: set[Key] = set()
    """The keys of the missing objects that this dry run has reported. If several manifests refer to the same
    missing object, only the first in the order of creation gets an error.
    """
    order = sorted(range(len(manifests)), key=lambda n: creation_order(manifests[n].resource))
    for number in order:
        manifest = manifests[number]
        new = _with_inherited_vpc(objects, manifest.resource, installation)
        found = problems.setdefault(number, [])
        if new.key in first:
            cause = f"already defined at {first[new.key]}"
            found.append(manifest.problem(cause, "rename or remove one of the two"))
            continue
        first[new.key] = manifest.where
        for missing, refusal in _check_change(
            objects, new, objects.at(new.key), installation, reads_all=True
        ):
            if missing not in reported:
                found.append(manifest.problem(refusal.cause, refusal.hint))
            if missing is not None:
                reported.add(missing)
        if not found:
            notes: list[Refusal] = []
            # A denial here concerns what mutation adds; a lab validates that separately.
            with suppress(Denied):
                Admission(installation)(objects, manifest.resource, objects.at(new.key), notes)
            warnings += (manifest.problem(note.cause, note.hint) for note in notes)
        objects.put(new)  # even if it is refused: otherwise all objects that refer to it would be, too
    found = [problem for number in sorted(problems) for problem in problems[number]]
    if found:
        raise ManifestError(found)
    return warnings


def _with_inherited_vpc(objects: Objects, written: Resource, installation: Installation) -> Resource:
    """Give a Service the Vpc of its namespace, which its own rules and those of later objects need."""
    if not isinstance(written, Service):
        return written
    mutated = mutate_service(objects, written, objects.at(written.key), installation.tenancy)
    if mutated.awaited_subnet and not installation.tenancy.strict:
        return written  # the missing Subnet is only a warning about the Namespace
    return mutated


def _check_change(
    objects: Objects,
    new: Resource,
    old: Resource | None,
    installation: Installation,
    *,
    reads_all: bool = False,
) -> Iterator[tuple[Key | None, Refusal]]:
    """Yield the reasons against creating `new`, or against changing `old` into it.

    Each reason comes with the key of the missing object that causes it, or with None. `reads_all` says that
    the author can read all `objects`. Otherwise the reasons against a namespaced object name no object of
    another tenant.
    """
    too_large = next(size_limits.check_growth(objects, new, old), None)
    if too_large is None:
        too_large = next(size_limits.check_quotas(objects, new, old), None)
    if too_large:
        yield None, too_large
        return
    if isinstance(new, NetworkPolicy):  # not in RULES: an API server checks it without our webhooks
        yield from ((None, refusal) for refusal in validate_network_policy(new))
    if isinstance(new, ClusterNetworkPolicy):
        yield from ((None, refusal) for refusal in validate_cluster_network_policy(new))
    rule = RULES.get(new.kind)
    if rule is None and not new.registration.user_role:
        return
    yield from ((None, refusal) for refusal in check_unknown_keys(new, old))
    if old is not None and _needs_no_validation(new, old):
        return

    def own(kind: str) -> Iterator[Key]:
        return tenancy.usable_networks(
            objects, tenancy.namespace_of(objects, new), kind, installation.tenancy
        )

    yield from check_references(objects, new, old, own if new.namespaced and not reads_all else None)
    if old is not None and isinstance(new, CustomResource):
        yield from ((None, refusal) for refusal in check_immutable_fields(new, old))
    if rule is not None:
        yield from ((None, refusal) for refusal in rule(objects, new, old, installation))


def _needs_no_validation(new: Resource, old: Resource) -> bool:
    """Return whether an update needs no validation, because it keeps the spec, the annotations and a
    Namespace's labels. The annotations that controllers record for a restore are not compared.
    """
    if isinstance(new, Namespace) and new.metadata.labels != old.metadata.labels:
        return False
    has_same_spec = getattr(new, "spec", None) == getattr(old, "spec", None)
    return has_same_spec and recorded_addresses.annotations_without_records(
        new
    ) == recorded_addresses.annotations_without_records(old)


def _check_deletion(objects: Objects, old: Resource) -> Iterator[Refusal]:
    """Yield a refusal if `old` is Vpc or Subnet `default`, or if other objects use it.

    If a deployment tool may be deleting all those users too (`_may_be_deleted_together`), the refusal has
    `waits` set: the deletion is admitted, and the finalizer delays it. Users that are being deleted do not
    count, and an object that is deleted with its owner is not checked.
    """
    if old.key in (Key("Vpc", DEFAULT_VPC), Key("Subnet", DEFAULT_SUBNET)):
        yield Refusal("it is the cluster network and cannot be deleted")
        return
    owner = live_root_owner(objects, old)
    if owner is None:  # it is deleted with its owner; its finalizer stays until it is unused
        return
    # Each entry holds the root owner of an object that uses `old`, and that object itself.
    found: dict[Key, tuple[Resource, Resource]] = {}
    for _, each in blocking_users(objects, old):
        user = live_root_owner(objects, each)
        if user is not None:
            found[user.key] = (user, each)
    if not found:
        return
    others = [key for key, (user, _) in found.items() if not _may_be_deleted_together(user, old)]
    keys = others or list(found)
    first = keys[:_MAX_LISTED_USERS]
    names = ", ".join(map(str, first))
    if len(keys) > _MAX_LISTED_USERS:
        names += f" and {len(keys) - _MAX_LISTED_USERS} more"
    if others:
        because = (owner.key, *(each.key for key in first for each in found[key]))
        yield Refusal(f"used by {names}", "delete what uses it first", because)
    else:
        yield Refusal(f"it stays until nothing uses it: {names}", waits=True)


def _may_be_deleted_together(user: Resource, used: Resource) -> bool:
    """Return whether Argo CD, Flux or Helm may be deleting both objects, in an order of its own and without
    retries.

    It is never so if `used` opts out of pruning. If Argo CD or Flux manages `used`, any user counts, because
    one commit can remove the objects of several Applications or Kustomizations. If Helm does, `user` must be
    in the same release, or be namespaced, because Pods have no annotation that names their release.
    """
    if opts_out_of_pruning(used):
        return False
    if is_from_git(used):
        return True
    release = helm_release(used)
    return bool(release) and (user.namespaced or helm_release(user) == release)


forward(globals())
