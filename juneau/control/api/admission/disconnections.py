"""Finds the running Pods that a change of a Namespace, a Vpc or a Subnet disconnects.

It asks the tenancy rules that nodes apply, once with the objects as they are, and once with the change.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator
from typing import Final, NamedTuple

from juneau.control.api.admission import tenancy
from juneau.control.api.admission.refusal_and_common_rules import Refusal
from juneau.control.api.graph.deletion_protection import live_root_owner, may_be_deleted_in_use
from juneau.control.api.graph.object_index import Objects
from juneau.control.api.mutation import namespace_decision
from juneau.control.api.resources import ANNOTATION, Namespace, NetworkInterface, Pod, Resource, Subnet, Vpc
from juneau.control.api.resources.core import REVOKED
from juneau.model.tenant_trust import Tenancy

_MAX_LISTED_CAUSES: Final = 3
_RELABEL_FIRST: Final = (
    f"first set the namespace's label {ANNOTATION}subnet to another Subnet, or to {REVOKED}"
)


class _Loss(NamedTuple):
    """The running Pods of one namespace in one Subnet, and why they may no longer be there."""

    pod_count: int
    refusal: Refusal


def is_running(objects: Objects, interface: NetworkInterface) -> bool:
    """Return whether the interface has an address, and its Pod is on a node and has not ended."""
    reference = interface.spec.pod_ref
    pod = objects.get(Pod, reference.name, interface.namespace)
    if pod is None or pod.metadata.uid != reference.uid:
        return False
    return bool(interface.status.address and pod.spec.node_name) and not pod.has_ended


def warnings(objects: Objects, new: Resource, old: Resource | None, rules: Tenancy) -> Iterator[Refusal]:
    """Warn if the change from `old` to `new` disconnects running Pods."""
    if not isinstance(new, Namespace | Vpc | Subnet):
        return
    if old is not None and tenancy.access_fields(new, rules) == tenancy.access_fields(old, rules):
        return

    losses = list(_find_losses(objects, tenancy.interfaces_affected_by(objects, new), new, rules))
    if losses:
        because = {key for loss in losses for key in loss.refusal.because} - {new.key}
        yield Refusal(_describe(losses), because=tuple(because))


def all_stay_connected(objects: Objects, changed: Namespace, rules: Tenancy) -> bool:
    """Return whether all running Pods of a namespace have their network once `changed` is stored."""
    interfaces = objects.inside(NetworkInterface, changed.name)
    subnets = {interface.spec.subnet for interface in interfaces if is_running(objects, interface)}
    return not any(tenancy.check_subnet_access(objects, changed, subnet, rules) for subnet in subnets)


def check_subnet_deletion(objects: Objects, subnet: Subnet, rules: Tenancy) -> Iterator[Refusal]:
    """Refuse the deletion of a Subnet if that changes the access of a namespace whose label names it."""
    namespaces = [
        namespace
        for namespace in objects.granting(subnet.key)
        if isinstance(namespace, Namespace) and not namespace.is_deleted
    ]
    because = tuple(namespace.key for namespace in namespaces)

    # If the label came before the Subnet, it was the Subnet's creation that has moved the namespace.
    for namespace in namespaces:
        earlier_vpc = namespace_decision.recorded_vpc(objects, namespace)
        if rules.strict and earlier_vpc is not None and earlier_vpc.name != subnet.spec.vpc:
            cause = f"without it, {namespace} would get {earlier_vpc} back, which it has left"
            yield Refusal(cause, _RELABEL_FIRST, because=(namespace.key,))

    # The Subnet's own Pods lose nothing, because it stays until they are gone. Pods that are being deleted
    # do not hold it back.
    interfaces = (
        interface
        for namespace in namespaces
        for interface in objects.inside(NetworkInterface, namespace.name)
        if interface.spec.subnet != subnet.name and live_root_owner(objects, interface) is not None
    )
    losses = list(_find_losses(objects, interfaces, subnet, rules, is_deleted=True))
    if losses:
        # A deployment tool may be deleting these Pods too, and does not retry. So it gets only a warning.
        yield Refusal(_describe(losses), _RELABEL_FIRST, because, waits=may_be_deleted_in_use(subnet))


def _find_losses(
    objects: Objects,
    interfaces: Iterable[NetworkInterface],
    changed: Resource,
    rules: Tenancy,
    *,
    is_deleted: bool = False,
) -> Iterator[_Loss]:
    """Yield the running Pods with these interfaces that are connected now, and are not once `changed` is
    stored, or deleted.
    """
    running = {interface.key: interface for interface in interfaces if is_running(objects, interface)}
    pod_counts = Counter((interface.namespace, interface.spec.subnet) for interface in running.values())
    examples = {(interface.namespace, interface.spec.subnet): interface for interface in running.values()}

    for place, interface in examples.items():
        subnet_name = interface.spec.subnet
        namespace = tenancy.namespace_of(objects, interface)
        if tenancy.check_subnet_access(objects, namespace, subnet_name, rules):
            continue  # these Pods are disconnected already

        if isinstance(changed, Namespace):
            refusal = tenancy.check_subnet_access(objects, changed, subnet_name, rules)
        else:
            later = _networks_read_for(objects, namespace, subnet_name)
            if is_deleted:
                later.remove(changed.key)
            else:
                later.put(changed)
            refusal = tenancy.check_subnet_access(later, namespace, subnet_name, rules)
        if refusal:
            yield _Loss(pod_counts[place], refusal)


def _networks_read_for(objects: Objects, namespace: Namespace, subnet_name: str) -> Objects:
    """Return a new index with the objects that decide whether the namespace may use the Subnet."""
    subnet = objects.get(Subnet, subnet_name)
    vpc = objects.get(Vpc, subnet.spec.vpc) if subnet else None
    networks = Objects()
    for network in subnet, vpc, objects.get(Subnet, namespace.subnet):
        if network is not None:
            networks.put(network)
    return networks


def _describe(losses: list[_Loss]) -> str:
    pod_count = sum(loss.pod_count for loss in losses)
    pods = "1 running Pod" if pod_count == 1 else f"{pod_count} running Pods"
    causes = sorted({loss.refusal.cause for loss in losses})
    if len(causes) > _MAX_LISTED_CAUSES:
        causes[_MAX_LISTED_CAUSES:] = ["…"]
    return f"this disconnects {pods}: {'; '.join(causes)}"
