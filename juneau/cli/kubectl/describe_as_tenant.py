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
from juneau.cli.kubectl.cluster_client import Cluster, Forbidden, kubectl_resource_name
from juneau.cli.kubectl.findings_report import UNSEEN, Fact, Finding
from juneau.control.api import resources as res
from juneau.control.api.resources import ANNOTATION, Pod, R, Resource, Service
from juneau.control.api.resources.core import CALLER_ADDRESSES, NODE_PORTS
from juneau.control.api.watch_selectors import VPC_LABEL, vpc_label_value
from juneau.model.cluster import DEFAULT_SUBNET, DEFAULT_VPC

KINDS: Final = (Pod, Service, res.EndpointSlice, res.NetworkInterface, res.NetworkEndpoint, res.NetworkPolicy)

_NO_VPC_REASONS: Final = ("SubnetNotFound", "VpcNotFound")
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
        self._refusals: dict[tuple[str, ...], Forbidden | None] = {}

    def read(self, namespace: str = "") -> None:
        """Do nothing: `get` and `all` read objects on demand."""

    def items(self, *arguments: str) -> list[dict[str, Any]]:
        """Run `kubectl get` with these arguments, of which the first is the kind. If RBAC forbids that, note
        the kind for the report's list of unchecked objects, and raise Forbidden.
        """
        try:
            return super().items(*arguments)
        except Forbidden:
            self.unseen[arguments[0]] = None
            raise

    def all(self, kind: type[R], namespace: str = "") -> list[R]:
        """Return a namespace's objects of one kind. If RBAC forbids listing them, note that for the report's
        list of unchecked objects, and raise Forbidden.
        """
        refusal = self._try_to_read(kind, namespace)
        if refusal:
            self.unseen[f"{kind.__name__}s" + (f" of {namespace}" if namespace else "")] = None
            raise refusal
        return super().all(kind, namespace)

    def get(self, kind: type[R], name: str, namespace: str = "") -> R | None:
        """Return an object, or None if it does not exist. Raise Forbidden if the user may not read it."""
        # If listing is forbidden, ask by name: the role `view` may get its own Namespace, but not list it.
        is_listing_forbidden = bool(name) and self._try_to_read(kind, namespace) is not None
        if is_listing_forbidden:
            refusal = self._try_to_read(kind, namespace, name)
            if refusal:
                self.unseen[str(res.Key(kind.__name__, name, namespace))] = None
                raise refusal
        return super().get(kind, name, namespace)

    def vpc_of(self, pod: Pod) -> str:
        """Return the name of the Pod's Vpc. A tenant may not read Subnets, so prefer the label of the Pod's
        NetworkInterface.
        """
        if pod.subnet == DEFAULT_SUBNET:
            return DEFAULT_VPC
        interface = pod_checks.interface_of(self, pod)
        label = interface.metadata.labels.get(VPC_LABEL) if interface else None
        if not label:  # only the Subnet can tell then, and reading it may raise Forbidden
            return super().vpc_of(pod)

        # The label may be truncated, but a Service of the same Vpc has the whole name.
        for service in self.all(Service, pod.namespace):
            if vpc_label_value(service.vpc) == label:
                return service.vpc
        return label

    def _try_to_read(self, kind: type[Resource], namespace: str, *name: str) -> Forbidden | None:
        """Read all objects of a kind in `namespace`, or the named one, into the cache, once. Return the error
        if RBAC forbids that, and otherwise None.
        """
        arguments = (
            kubectl_resource_name(kind),
            f"--namespace={namespace}",
            "-o=json",
            "--ignore-not-found",
            "--",
            *name,
        )
        if arguments not in self._refusals:
            try:
                # kubectl prints nothing if the named object does not exist.
                response = json.loads(self.kubectl("get", *arguments) or '{"items": []}')
            except Forbidden as error:
                self._refusals[arguments] = error
            else:
                self._cache_items(response.get("items", [response]))  # a list, or the named object
                self._refusals[arguments] = None
        return self._refusals[arguments]


def describe_readable(cluster: Cluster, kind: type[Resource], name: str) -> tuple[list[Fact], list[Finding]]:
    """Return the report lines and the problems of the named object, as far as the user may read them.

    `kind` is one of `KINDS`. Raise ClusterError if the object itself does not exist or cannot be read.
    """
    restricted = RestrictedCluster(cluster)
    resource = restricted.find(kind, name)
    facts = _collect_permitted(
        *describe.fact_sections(restricted, resource),
        _status_facts(restricted, resource),
        describe.control_plane_notes(restricted),
    )
    match resource:
        case Pod():
            problems = _check_pod(restricted, resource)
        case Service():
            problems = _check_service(restricted, resource)
        case _:
            problems = _collect_permitted(describe.find_problems(restricted, resource))
    if restricted.unseen:
        facts.append(
            (UNSEEN, f"{', '.join(restricted.unseen)}: you may not read these (ask an administrator)")
        )
    return facts, problems


def _collect_permitted(*checks: Iterable[_T]) -> list[_T]:
    """Return everything that the checks yield. A check that needs a forbidden object ends at that point."""
    results: list[_T] = []
    for check in checks:
        with suppress(Forbidden):
            for result in check:
                results.append(result)
    return results


def _status_facts(cluster: RestrictedCluster, resource: Resource) -> Iterator[Fact]:
    """Yield report lines with a Pod's Subnet and node, from its NetworkEndpoint, or with a Service's
    backends.
    """
    if isinstance(resource, Pod):
        for endpoint in cluster.all(res.NetworkEndpoint, resource.namespace):
            if endpoint.spec.pod_ref.uid == resource.metadata.uid:
                yield "connected", f"to Subnet {endpoint.spec.subnet}, by node {endpoint.spec.node_name}"
    elif isinstance(resource, Service):
        for endpoint_slice in cluster.all(res.EndpointSlice, resource.namespace):
            if endpoint_slice.service != resource.name:
                continue
            for backend in endpoint_slice.endpoints or ():
                readiness = "ready" if backend.is_ready else "not ready"
                yield "backend", f"{', '.join(backend.addresses)}, {readiness}"


def _check_pod(cluster: RestrictedCluster, pod: Pod) -> list[Finding]:
    """Return the problems of a Pod that can be found with the user's permissions."""
    if pod.has_ended:
        return []

    findings = []
    if not pod.is_deleted:
        findings = _collect_permitted(pod_checks.check_outside_subnet(cluster, pod))
        if not findings:
            # That check reads the Subnet, which may be forbidden. This one needs only the Namespace.
            findings = _collect_permitted(_check_namespace_subnet(cluster, pod))
        findings += _collect_permitted(pod_checks.check_vpc_network(cluster, pod))

    # A Pod without an address always gets an explanation: the first of these that is available.
    if not findings and not pod.status.pod_ip:
        findings = (
            _collect_permitted(pod_checks.check_started(cluster, pod))
            or _collect_permitted(_check_has_interface(cluster, pod))
            or [pod_checks.finding_from_kubernetes(cluster, pod)]
        )
    return findings + _collect_permitted(
        _check_dns_server(pod), pod_checks.check_probe_redirect(cluster, pod)
    )


def _check_has_interface(cluster: RestrictedCluster, pod: Pod) -> Iterator[Finding]:
    """Yield a finding if a Pod of a Vpc has no NetworkInterface, without which it gets no address."""
    if pod.subnet != DEFAULT_SUBNET and pod_checks.interface_of(cluster, pod) is None:
        cause = f"{pod} has no address: juneau's controller has given it no NetworkInterface"
        yield Finding(
            cause, f"ask an administrator whether Subnet {pod.subnet} exists, and the controller runs"
        )


def _check_namespace_subnet(cluster: RestrictedCluster, pod: Pod) -> Iterator[Finding]:
    """Yield a finding if a Pod is in the cluster network, although its namespace names a Subnet."""
    if pod.metadata.annotation("subnet") or not pod_checks.may_join_subnet(pod):
        return  # the Pod names its Subnet itself, or cannot be in any
    namespace = cluster.get(res.Namespace, pod.namespace)
    if namespace is not None and namespace.subnet not in ("", DEFAULT_SUBNET):
        cause = f"{pod} is in the cluster network, but its namespace names Subnet {namespace.subnet}"
        annotate = f"annotate its Services with {ANNOTATION}vpc"
        advice = f"only if it should move: {pod_checks.recreate_advice(pod)}, and {annotate}"
        yield Finding(cause, advice)


def _check_dns_server(pod: Pod) -> Iterator[Finding]:
    """Yield a finding if a Pod of a Vpc has no name server in its spec, where the webhook puts the
    Subnet's.
    """
    if pod.subnet != DEFAULT_SUBNET and pod_checks.expects_subnet_dns(pod):
        yield pod_checks.wrong_dns_server_finding(pod)


def _check_service(cluster: RestrictedCluster, service: Service) -> list[Finding]:
    """Return the problems of a Service that can be found with the user's permissions."""
    findings = _collect_permitted(
        service_checks.check_annotations(service), service_checks.check_consumers_exist(cluster, service)
    )

    # The user may not read the Vpc, but the controller has written its verdicts into the conditions.
    problem = service.problem
    node_ports = service.condition(NODE_PORTS)
    if problem:
        findings.append(condition_findings.service_finding(service, problem))
    elif node_ports and node_ports.status == "False":
        findings.append(condition_findings.service_finding(service, node_ports))
    caller_addresses = service.condition(CALLER_ADDRESSES)
    if caller_addresses:  # the condition exists only if they are refused
        findings.append(condition_findings.service_finding(service, caller_addresses))

    if problem is None or problem.reason not in _NO_VPC_REASONS:
        findings += _collect_permitted(
            service_checks.check_backends(cluster, service),
            service_exposure.check_snat_clients_allowed(cluster, service),
        )
    return findings
