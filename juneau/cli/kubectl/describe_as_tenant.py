"""`kubectl juneau describe` for a user whose RBAC permissions are limited, for example to one namespace.

A check that needs a forbidden object is left out, and the report names the object. The statuses of the
namespace's own objects are used instead.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator
from contextlib import suppress
from typing import Any, Final, TypeVar

from juneau.cli.kubectl import condition_findings, describe, pod_checks, service_checks, service_exposure
from juneau.cli.kubectl.cluster_client import Cluster, Forbidden, full_name
from juneau.cli.kubectl.findings_report import UNSEEN, Fact, Finding
from juneau.control.api import resources as res
from juneau.control.api.resources import ANNOTATION, Pod, R, Resource, Service
from juneau.control.api.resources.core import CALLER_ADDRESSES, NODE_PORTS
from juneau.control.api.watch_selectors import VPC_LABEL, vpc_label_value
from juneau.model.cluster import DEFAULT_SUBNET, DEFAULT_VPC

KINDS: Final = (Pod, Service, res.EndpointSlice, res.NetworkInterface, res.NetworkEndpoint, res.NetworkPolicy)

_WITHOUT_VPC: Final = ("SubnetNotFound", "VpcNotFound")
"""The reasons of a Service's Ready condition which mean that it has no Vpc in which to look for its Pods."""
_T = TypeVar("_T")


class RestrictedCluster(Cluster):
    """A client for a user with limited RBAC permissions, which reads one kind at a time, on demand.

    `get` and `all` raise Forbidden if the user may not read the object, so None still means that it does not
    exist.
    """

    def __init__(self, cluster: Cluster) -> None:
        super().__init__(namespace=cluster.namespace)
        self.program = cluster.program
        self.unseen: dict[str, None] = {}
        """The descriptions of the objects that a check needed but that RBAC forbids reading, such as "Pods of
        shop". The dict serves as an ordered set.
        """
        self._answers: dict[tuple[str, ...], Forbidden | None] = {}

    def read(self, namespace: str = "") -> None:
        """Do nothing: `get` and `all` read objects on demand."""

    def items(self, *arguments: str) -> list[dict[str, Any]]:
        try:
            return super().items(*arguments)
        except Forbidden:
            self.unseen[arguments[0]] = None
            raise

    def all(self, kind: type[R], namespace: str = "") -> list[R]:
        refusal = self._ask(kind, namespace)
        if refusal:
            self.unseen[f"{kind.__name__}s" + (f" of {namespace}" if namespace else "")] = None
            raise refusal
        return super().all(kind, namespace)

    def get(self, kind: type[R], name: str, namespace: str = "") -> R | None:
        # If listing is forbidden, ask by name: the role `view` may get its own Namespace, but not list it.
        if name and self._ask(kind, namespace):
            refusal = self._ask(kind, namespace, name)
            if refusal:
                self.unseen[str(res.Key(kind.__name__, name, namespace))] = None
                raise refusal
        return super().get(kind, name, namespace)

    def vpc_of(self, pod: Pod) -> str:
        if pod.subnet == DEFAULT_SUBNET:
            return DEFAULT_VPC
        interface = pod_checks.interface_of(self, pod)
        label = interface.metadata.labels.get(VPC_LABEL) if interface else None
        if not label:
            return super().vpc_of(pod)
        known = (each.vpc for each in self.all(Service, pod.namespace))  # the label may be truncated
        return next((vpc for vpc in known if vpc_label_value(vpc) == label), label)

    def _ask(self, kind: type[Resource], namespace: str, *name: str) -> Forbidden | None:
        """Read all objects of a kind in `namespace`, or the named one, into the cache, once. Return the error
        if RBAC forbids that, and otherwise None.
        """
        question = (full_name(kind), f"--namespace={namespace}", "-o=json", "--ignore-not-found", "--", *name)
        if question not in self._answers:
            try:
                found = json.loads(self.kubectl("get", *question) or '{"items": []}')
            except Forbidden as error:
                self._answers[question] = error
            else:
                self._put(found.get("items", [found]))
                self._answers[question] = None
        return self._answers[question]


def describe_readable(cluster: Cluster, kind: type[Resource], name: str) -> tuple[list[Fact], list[Finding]]:
    """Return the report lines and the problems of the named object, as far as the user may read them.

    `kind` is one of `KINDS`. Raise ClusterError if the object itself does not exist or cannot be read.
    """
    own = RestrictedCluster(cluster)
    found = own.find(kind, name)
    facts = _allowed(*describe.sections(own, found), _reported(own, found), describe.notes(own))
    match found:
        case Pod():
            problems = _pod(own, found)
        case Service():
            problems = _service(own, found)
        case _:
            problems = _allowed(describe.problems(own, found))
    if own.unseen:
        facts.append((UNSEEN, f"{', '.join(own.unseen)}: you may not read these (ask an administrator)"))
    return facts, problems


def _allowed(*checks: Iterable[_T]) -> list[_T]:
    """Return everything that the checks yield. A check that needs a forbidden object ends at that point."""
    found: list[_T] = []
    for check in checks:
        with suppress(Forbidden):
            for each in check:
                found.append(each)
    return found


def _reported(own: RestrictedCluster, resource: Resource) -> Iterator[Fact]:
    """Yield report lines with a Pod's Subnet and node, from its NetworkEndpoint, or with a Service's
    backends.
    """
    if isinstance(resource, Pod):
        for endpoint in own.all(res.NetworkEndpoint, resource.namespace):
            if endpoint.spec.pod_ref.uid == resource.metadata.uid:
                yield "connected", f"to Subnet {endpoint.spec.subnet}, by node {endpoint.spec.node_name}"
    elif isinstance(resource, Service):
        for found in own.all(res.EndpointSlice, resource.namespace):
            if found.service != resource.name:
                continue
            for each in found.endpoints or ():
                yield "backend", f"{', '.join(each.addresses)}, {'ready' if each.is_ready else 'not ready'}"


def _pod(own: RestrictedCluster, pod: Pod) -> list[Finding]:
    if pod.has_ended:
        return []
    found = []
    if not pod.is_deleted:
        found = _allowed(pod_checks.outside(own, pod)) or _allowed(_not_moved_with_namespace(own, pod))
        found += _allowed(pod_checks.inside(own, pod))
    if not found and not pod.status.pod_ip:
        found = _allowed(pod_checks.not_started(own, pod)) or _allowed(_no_interface(own, pod))
        found = found or [pod_checks.kubernetes_reason(own, pod)]
    return found + _allowed(_name_server(pod), pod_checks.redirected_probe(own, pod))


def _no_interface(own: RestrictedCluster, pod: Pod) -> Iterator[Finding]:
    if pod.subnet != DEFAULT_SUBNET and pod_checks.interface_of(own, pod) is None:
        cause = f"{pod} has no address: juneau's controller has given it no NetworkInterface"
        yield Finding(
            cause, f"ask an administrator whether Subnet {pod.subnet} exists, and the controller runs"
        )


def _not_moved_with_namespace(own: RestrictedCluster, pod: Pod) -> Iterator[Finding]:
    if pod.metadata.annotation("subnet") or not pod_checks.may_join(pod):
        return
    namespace = own.get(res.Namespace, pod.namespace)
    if namespace is not None and namespace.subnet not in ("", DEFAULT_SUBNET):
        cause = f"{pod} is in the cluster network, but its namespace names Subnet {namespace.subnet}"
        annotate = f"annotate its Services with {ANNOTATION}vpc"
        advice = f"only if it should move: {pod_checks.recreate_advice(pod)}, and {annotate}"
        yield Finding(cause, advice)


def _name_server(pod: Pod) -> Iterator[Finding]:
    if pod.subnet != DEFAULT_SUBNET and pod_checks.has_no_server(pod):
        yield pod_checks.wrong_dns_server(pod)


def _service(own: RestrictedCluster, service: Service) -> list[Finding]:
    found = _allowed(
        service_checks.misspelt_annotations(service), service_checks.unknown_consumers(own, service)
    )
    problem = service.problem
    node_ports = service.condition(NODE_PORTS)
    if problem:
        found.append(condition_findings.of_service(service, problem))
    elif node_ports and node_ports.status == "False":
        found.append(condition_findings.of_service(service, node_ports))
    callers = service.condition(CALLER_ADDRESSES)
    if callers:
        found.append(condition_findings.of_service(service, callers))
    if problem is None or problem.reason not in _WITHOUT_VPC:
        found += _allowed(
            service_checks.backends(own, service), service_exposure.denied_clients(own, service)
        )
    return found
