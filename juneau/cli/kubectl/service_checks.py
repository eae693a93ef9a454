"""Checks a Service: its annotations, its Vpc, and its backends."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Final

from juneau.cli.kubectl import condition_findings, pod_checks, service_exposure, system_pod_checks
from juneau.cli.kubectl.annotation_typos import SIMILAR, mistakes, similarity
from juneau.cli.kubectl.cluster_client import Cluster
from juneau.cli.kubectl.findings_report import Finding
from juneau.cli.kubectl.pod_status_summary import containers, state
from juneau.control.api import resources as res
from juneau.control.api.admission import node_port_and_ingress
from juneau.control.api.graph.routers import is_only_for_routes
from juneau.control.api.manifest.manifest_errors import did_you_mean
from juneau.control.api.resources import ANNOTATION, Pod, Service
from juneau.model import policy
from juneau.model.cluster import DEFAULT_VPC

NOT_ALLOWED: Final = ("NamespaceNotAllowed", "AddressNotAllowed")
"""The reasons of a Service's Ready condition which mean that its namespace or one of its addresses is not
allowed in its Vpc.
"""


def check(cluster: Cluster, service: Service) -> Iterator[Finding]:
    yield from misspelt_annotations(service)
    yield from unknown_consumers(cluster, service)
    owner = cluster.get(res.Vpc, service.vpc)
    if owner is None:
        yield from _no_owner(cluster, service)
        return
    problem = service.problem
    if problem and problem.reason in ("OutsideServiceCIDR", *NOT_ALLOWED):
        yield condition_findings.of_service(service, problem)
    lacks_routing = not policy.has_service_routing(owner.spec) and (
        owner.name != DEFAULT_VPC or service.shared
    )
    if lacks_routing and not is_only_for_routes(cluster.objects, service):
        cause = f"{service} belongs to {owner}, which has no Service routing"
        yield Finding(cause, policy.routing_advice(owner.name))
    closed = node_port_and_ingress.why_node_ports_are_closed(cluster.objects, service)
    if closed:
        yield Finding(f"{service}: {closed.cause}", closed.hint)
    yield from backends(cluster, service)
    yield from service_exposure.denied_clients(cluster, service)


def misspelt_annotations(service: Service) -> Iterator[Finding]:
    for key in res.ANNOTATIONS["Service"]:
        yield from _misspelt(service, key)
    yield from _not_true(service)


def unknown_consumers(cluster: Cluster, service: Service) -> Iterator[Finding]:
    for name in sorted(service.allowed_consumers - {service.vpc}):
        yield from _unknown_vpc(cluster, service, name)


def closed_by_mistake(cluster: Cluster, service: Service, caller: str) -> list[Finding]:
    """Return the configuration mistakes that may explain why Pods of the Vpc `caller` may not call a Service,
    such as a misspelt annotation. The list is empty if the denial looks intended.
    """
    if cluster.get(res.Vpc, service.vpc) is None:
        return list(_no_owner(cluster, service))
    found = [*_misspelt(service, "vpc")] or [*_elsewhere(cluster, service)]
    if found or caller == service.vpc:
        return found
    if not service.shared:
        return [*_misspelt(service, "shared-service"), *_not_true(service)]
    meant = [] if caller in service.allowed_consumers else sorted(service.allowed_consumers)
    similar = (name for name in meant if similarity(name, caller) >= SIMILAR - 0.1)
    return [finding for name in similar for finding in _unknown_vpc(cluster, service, name)]


def _misspelt(service: Service, key: str) -> Iterator[Finding]:
    for mistake in mistakes(service, key):
        yield Finding(f"{service}: {mistake}", f"write the annotation {ANNOTATION}{key}")


def _not_true(service: Service) -> Iterator[Finding]:
    shared = service.metadata.annotation("shared-service")
    if not service.shared and shared.lower() not in ("", "false"):
        cause = f'{service} is not shared: its annotation {ANNOTATION}shared-service is "{shared}"'
        yield Finding(cause, 'to share it, write "true"')


def _no_owner(cluster: Cluster, service: Service) -> Iterator[Finding]:
    awaited = service.awaited_subnet
    if not awaited:
        yield from _unknown_vpc(cluster, service, service.vpc)
    elif cluster.get(res.Subnet, awaited) is None:
        cause = f"{service} waits for Subnet {awaited}, which its namespace names and which does not exist"
        yield Finding(cause, "create it")
    else:
        yield from system_pod_checks.waits_for_controller(cluster, f"{service} has no Vpc yet")


def _unknown_vpc(cluster: Cluster, service: Service, name: str) -> Iterator[Finding]:
    if cluster.get(res.Vpc, name) is None:
        hint = did_you_mean(name, [vpc.name for vpc in cluster.all(res.Vpc)])
        cause = f"{service} names Vpc {name}, which does not exist"
        yield Finding(cause, f"create it, or correct the annotation ({hint})")


def of_endpoint(cluster: Cluster, endpoint: res.VpcEndpoint) -> Iterator[Finding]:
    ready = endpoint.status.condition("Ready")
    wanted = endpoint.spec.service
    lacks_backend = ready is not None and ready.reason == "BackendUnavailable"
    service = cluster.get(Service, wanted.name, wanted.namespace) if lacks_backend else None
    is_carried = service is not None and any(policy.is_carried(port.protocol) for port in service.spec.ports)
    deeper = list(backends(cluster, service)) if service and is_carried else []
    yield from deeper or condition_findings.not_ready(cluster, endpoint)


# Backends


def backends(cluster: Cluster, service: Service, port: str = "") -> Iterator[Finding]:
    """Yield why a Service has no usable backend, and each named targetPort that no ready backend declares.

    `port`, such as "80/tcp", limits the latter check to one port. Services without a selector, and those of
    the type ExternalName, are not checked.
    """
    if not service.spec.selector or service.spec.type == "ExternalName":
        return
    running = _running(cluster, service)
    inside = [pod for pod in running if cluster.vpc_of(pod) == service.vpc]
    serving = [pod for pod in inside if _serves(service, pod)]
    if not running:
        yield _selects_nothing(cluster, service)
    elif not inside:
        yield from _elsewhere(cluster, service)
    elif not serving:
        pod = min(inside, key=lambda each: each.is_deleted)
        cause = f"no Pod of {service} is ready ({pod.name}: {state(pod)})"
        yield Finding(cause, f"kubectl describe -n {pod.namespace} pod/{pod.name}")
        yield from pod_checks.no_address(cluster, pod)
    else:
        without_address = [list(pod_checks.no_address(cluster, pod)) for pod in serving]
        if all(without_address):
            yield from without_address[0]
        else:
            yield from _named_ports(service, serving, port)


def _running(cluster: Cluster, service: Service) -> list[Pod]:
    return [pod for pod in cluster.selected(service) if not pod.has_ended]


def _serves(service: Service, pod: Pod) -> bool:
    """Return whether the Pod can get the Service's traffic: it is ready, or it has an address and the Service
    sets publishNotReadyAddresses.

    A terminating Pod that is still ready counts, because it serves if there is no other.
    """
    return pod.is_ready or (service.spec.publish_not_ready_addresses and bool(pod.status.pod_ip))


def _elsewhere(cluster: Cluster, service: Service) -> Iterator[Finding]:
    """Yield a finding if the Service has Pods, but none in its Vpc."""
    running = _running(cluster, service) if service.spec.type != "ExternalName" else []
    vpcs = sorted({cluster.vpc_of(pod) for pod in running})
    if not vpcs or service.vpc in vpcs:
        return
    if all(pod.spec.host_network for pod in running):
        cause = (
            f"{service} belongs to Vpc {service.vpc}, but its Pods have hostNetwork, so they are in no Subnet"
        )
        advice = f"remove hostNetwork; or else set {ANNOTATION}vpc={DEFAULT_VPC} on the Service"
        yield Finding(cause, f"{advice}, and create a VpcEndpoint for it in Vpc {service.vpc}")
        return
    cause = f"{service} belongs to Vpc {service.vpc}, but its Pods are in Vpc {', '.join(vpcs)}"
    command = f"kubectl annotate --overwrite -n {service.namespace} service/{service.name} {ANNOTATION}vpc="
    command += vpcs[0] if len(vpcs) == 1 else "VPC, with one of them"
    why = next((found for pod in running for found in pod_checks.outside(cluster, pod)), None)
    if why:
        yield Finding(f"{cause}; {why.cause}", f"{why.advice}; or else {command}", covers=why)
    else:
        yield Finding(cause, command)


def _named_ports(service: Service, serving: list[Pod], only: str) -> Iterator[Finding]:
    """Yield a finding for each named targetPort that none of the Pods in `serving` declares.

    As in Kubernetes, name and protocol must match, and sidecars count. `only`, such as "80/tcp", limits the
    check to one port of the Service; "" checks all.
    """
    ports = [port for pod in serving for each in containers(pod) for port in each["ports"]]
    for port in service.spec.ports:
        known = {each["name"] for each in ports if each["protocol"] == port.protocol} - {""}
        is_asked = only in ("", f"{port.port}/{port.protocol.lower()}")
        if is_asked and isinstance(port.target_port, str) and port.target_port not in known:
            cause = (
                f"no ready Pod of {service} has a port with the name {port.target_port} for {port.protocol}"
            )
            yield Finding(cause, f"correct its targetPort ({did_you_mean(port.target_port, sorted(known))})")


def _selects_nothing(cluster: Cluster, service: Service) -> Finding:
    wanted = pairs(service.spec.selector)
    if cluster.selected(service):
        return Finding(
            f"all Pods that the selector {wanted} of {service} matches have ended", "start new ones"
        )
    others = {
        pairs({key: value for key, value in pod.metadata.labels.items() if key in service.spec.selector}): pod
        for pod in cluster.all(Pod, service.namespace)
        if not pod.has_ended
    }
    near = max(others, key=lambda labels: similarity(labels, wanted), default="")
    hint = f" ({others[near]} has {near})" if similarity(near, wanted) >= SIMILAR else ""
    return Finding(
        f"the selector {wanted} of {service} matches no Pod", f"start its Pods, or correct it{hint}"
    )


def pairs(labels: Mapping[str, str]) -> str:
    return ",".join(f"{key}={value}" for key, value in sorted(labels.items()))
