"""Checks a Pod: it may be outside its Subnet, have no network, or use the wrong DNS server."""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import suppress
from typing import Any, Final

from juneau.cli.kubectl import condition_findings, system_pod_checks
from juneau.cli.kubectl.annotation_typos import mistakes
from juneau.cli.kubectl.cluster_client import SYSTEM, Cluster, Forbidden
from juneau.cli.kubectl.findings_report import Finding
from juneau.cli.kubectl.pod_status_summary import state
from juneau.control.api import generated_names
from juneau.control.api import resources as res
from juneau.control.api.mutation import address_check, pod_config_files
from juneau.control.api.resources import ANNOTATION, Pod, Service
from juneau.model import probe_ports
from juneau.model.cluster import DEFAULT_SUBNET, DEFAULT_VPC

_LEFT_ALONE: Final = ("kube-system", SYSTEM)
"""The namespaces that the webhooks exclude."""
_MIRROR: Final = "kubernetes.io/config.mirror"
_PULL_FAILURES: Final = ("ErrImagePull", "ImagePullBackOff", "ErrImageNeverPull", "InvalidImageName")
_SKIP: Final = "dns-inject-skip"
_CLUSTER_FIRST: Final = ("", "ClusterFirst", "ClusterFirstWithHostNet")


def check(cluster: Cluster, pod: Pod) -> Iterator[Finding]:
    if pod.has_ended or pod.is_deleted:
        return
    yield from outside(cluster, pod)
    yield from inside(cluster, pod)
    yield from _missing_init_image(pod)


def _missing_init_image(pod: Pod) -> Iterator[Finding]:
    """Yield a finding if a node cannot pull the image of an init container that juneau has added."""
    ours = [address_check.NAME, pod_config_files.WRITER]
    for status in (pod.status.model_extra or {}).get("initContainerStatuses") or ():
        reason = status.get("state", {}).get("waiting", {}).get("reason")
        if status["name"] in ours and reason in _PULL_FAILURES:
            image = f"{status['image']}, the image of juneau's init container"
            cause = f"{pod} cannot start: node {pod.spec.node_name} cannot pull {image} ({reason})"
            advice = "set the chart's initImage to an image with sh that needs no pull secret"
            yield Finding(cause, f"{advice}; the Pod keeps its image, so then {recreate_advice(pod)}")


def inside(cluster: Cluster, pod: Pod) -> Iterator[Finding]:
    """Yield the network problems of a Pod of a VPC.

    These are: its namespace may not use the Subnet, it has no address or has lost its interface, or its
    node's daemon is not ready.
    """
    interface = interface_of(cluster, pod)
    if interface:
        yield from condition_findings.not_allowed(interface, str(pod))
    yield from no_address(cluster, pod)
    yield from disconnected(cluster, pod)
    if cluster.vpc_of(pod) != DEFAULT_VPC and pod.spec.node_name:
        yield from system_pod_checks.daemon(cluster, pod.spec.node_name)


def interface_of(cluster: Cluster, pod: Pod) -> res.NetworkInterface | None:
    """Return the Pod's NetworkInterface, but not that of an earlier Pod with the same name."""
    found = cluster.get(res.NetworkInterface, generated_names.interface(pod.name), pod.namespace)
    return found if found is not None and found.spec.pod_ref.uid == pod.metadata.uid else None


def may_join(pod: Pod) -> bool:
    """Return whether the Pod could be in a Subnet if it were recreated.

    Pods with hostNetwork, mirror Pods and Pods of the namespaces that the webhooks exclude cannot.
    """
    is_special = pod.spec.host_network or _MIRROR in pod.metadata.annotations
    return not is_special and pod.namespace not in _LEFT_ALONE


def recreate_advice(pod: Pod) -> str:
    """Return advice for the user on recreating the Pod: to delete it if a controller would replace it, and
    otherwise to create it again.
    """
    owner = next((each for each in pod.owners if each.controller), None)
    return f"delete it, so that {owner.kind} {owner.name} replaces it" if owner else "create it again"


def _change(pod: Pod, how: str) -> str:
    has_template = any(each.controller for each in pod.owners)
    return f"change its template, so that it is {how}" if has_template else f"create it again {how}"


def outside(cluster: Cluster, pod: Pod) -> Iterator[Finding]:
    """Yield why a Pod that seems to be meant for a Subnet is not there."""
    what = f"{pod} is in the cluster network"
    key = f"{ANNOTATION}subnet"
    if pod.metadata.annotation("subnet"):
        if pod.subnet != DEFAULT_SUBNET and cluster.get(res.Subnet, pod.subnet) is None:
            yield Finding(f"{pod} names Subnet {pod.subnet}, which does not exist", "create it")
        return
    if not may_join(pod):
        return
    found = list(mistakes(pod, "subnet"))
    for mistake in found:
        yield Finding(f"{what}: {mistake}", _change(pod, f"with the annotation {key}"))
    namespace = cluster.get(res.Namespace, pod.namespace)
    subnet = cluster.get(res.Subnet, namespace.subnet) if namespace else None
    if not found and subnet is not None and subnet.spec.vpc != DEFAULT_VPC:
        cause = (
            f"{what}: it was created before its namespace got the label {key}, or before juneau was installed"
        )
        yield Finding(cause, _move(cluster, pod, subnet))


def _move(cluster: Cluster, pod: Pod, subnet: res.Subnet) -> str:
    """Return advice on moving a working Pod from the cluster network into `subnet`.

    The Subnet must be ready, and the Pod's Services must move too, or they would lose this backend.
    """
    if not subnet.status.is_true("Ready"):
        return f"leave it there, because {subnet} is not ready"
    advice = f"only if it should move into {subnet}: {recreate_advice(pod)}"
    services = cluster.all(Service, pod.namespace)
    left = [each.name for each in services if each.selects(pod) and each.vpc != subnet.spec.vpc]
    if left:
        advice += f", and annotate Service {', '.join(left)} with {ANNOTATION}vpc={subnet.spec.vpc}"
    return advice


def no_address(cluster: Cluster, pod: Pod) -> Iterator[Finding]:
    """Yield why a Pod of a VPC has no address of its Subnet."""
    if cluster.vpc_of(pod) == DEFAULT_VPC or pod.spec.scheduling_gates:
        return
    what = f"{pod} has no address in Subnet {pod.subnet}"
    interface = interface_of(cluster, pod)
    if interface is None:
        if not pod.status.pod_ip:
            yield from system_pod_checks.waits_for_controller(cluster, what)
    elif interface.status.address and pod.status.pod_ip not in ("", interface.status.address):
        is_there = False
        with suppress(Forbidden):
            is_there = not list(system_pod_checks.daemon(cluster, pod.spec.node_name))
        advice = (
            recreate_advice(pod)
            if is_there
            else f"when juneau's daemon on its node is ready, {recreate_advice(pod)}"
        )
        yield Finding(f"{what}: it has got {pod.status.pod_ip} from another network", advice)
    elif not pod.status.pod_ip:
        yield from condition_findings.not_ready(cluster, interface, what)


def disconnected(cluster: Cluster, pod: Pod) -> Iterator[Finding]:
    """Yield a finding if a running Pod has lost its interface. Its node then deletes the NetworkEndpoint."""
    is_running = pod.spec.node_name and pod.status.phase == "Running" and not pod.is_deleted
    interface = interface_of(cluster, pod) if is_running and pod.subnet != DEFAULT_SUBNET else None
    if interface is None or not pod.status.pod_ip or pod.status.pod_ip != interface.status.address:
        return
    if cluster.get(res.NetworkEndpoint, interface.name, pod.namespace) is None:
        cause = f"{pod} has lost its interface on node {pod.spec.node_name}, as after an uninstall of juneau"
        yield Finding(cause, recreate_advice(pod))


def not_started(cluster: Cluster, pod: Pod) -> Iterator[Finding]:
    """Yield why a Pod has no network: it has ended, or it has no address. For the latter, give a cause within
    juneau, or else the reason that Kubernetes gives. Yield nothing for a live Pod with an address.
    """
    if pod.has_ended:
        yield Finding(f"{pod} has no network: it has ended", _see(pod))
    elif not pod.status.pod_ip:
        found = list(no_address(cluster, pod))
        if not found and cluster.vpc_of(pod) != DEFAULT_VPC and pod.spec.node_name:
            found = list(system_pod_checks.daemon(cluster, pod.spec.node_name))
        yield from found or [kubernetes_reason(cluster, pod)]


def kubernetes_reason(cluster: Cluster, pod: Pod) -> Finding:
    """Return what Kubernetes says about a Pod without an address."""
    why = state(pod)
    with suppress(Forbidden):
        warnings = _warnings(cluster, pod)
        if warnings:
            why = f"{warnings[-1]} (its last warning; now: {why})"
    return Finding(f"{pod} has no network: {why}", _see(pod))


def _see(pod: Pod) -> str:
    return f"kubectl describe -n {pod.namespace} pod/{pod.name}"


def _warnings(cluster: Cluster, pod: Pod) -> list[str]:
    return [event["message"] for event in warning_events(cluster, pod)]


def warning_events(cluster: Cluster, pod: Pod) -> list[dict[str, Any]]:
    """Return the Pod's Events of the type Warning that have a message, as JSON objects, the oldest first."""
    about = f"--field-selector=type=Warning,involvedObject.uid={pod.metadata.uid}"
    events = cluster.items("events", f"--namespace={pod.namespace}", about)
    events.sort(key=lambda event: event.get("lastTimestamp") or event.get("eventTime") or "")
    return [event for event in events if event.get("message")]


def original_ports(pod: Pod) -> dict[int, int]:
    return probe_ports.read(pod.metadata.annotation(probe_ports.ANNOTATION))


def redirected_probe(cluster: Cluster, pod: Pod) -> Iterator[Finding]:
    """Yield a finding if a Pod is not ready, and its Events show that the kubelet has followed a probe's HTTP
    redirect to a port at which it cannot reach the Pod.
    """
    if pod.is_ready or not pod.status.pod_ip:
        return
    ports = original_ports(pod)
    if not ports:
        return
    failed = rf'probe failed: \w+ "(https?://{re.escape(pod.status.pod_ip)}(?::(\d+))?(?:/[^"]*)?)"'
    for text in reversed(_warnings(cluster, pod)):
        found = re.search(failed, text)
        if found and int(found[2] or 0) not in ports:
            why = "in a Subnet, the kubelet reaches only probe ports"
            cause = f"a probe of {pod} was redirected to {found[1]}; {why}"
            yield Finding(cause, "give the probe the path of the redirect's target")
            return


def name_server(cluster: Cluster, pod: Pod) -> Iterator[Finding]:
    """Yield a finding if a Pod of a VPC uses the node's or the cluster's DNS server, unless it has opted out
    with the annotation `dns-inject-skip` or with name servers in its dnsConfig.
    """
    if has_no_server(pod):
        yield from other_server(cluster, pod)


def has_no_server(pod: Pod) -> bool:
    return pod.metadata.annotation(_SKIP) != "true" and not pod.spec.dns_config.nameservers


def other_server(cluster: Cluster, pod: Pod) -> Iterator[Finding]:
    """Yield a finding if a Pod of a VPC has a first name server other than its Subnet's."""
    subnet = cluster.get(res.Subnet, pod.subnet)
    spec = pod.spec
    if subnet is None or subnet.spec.vpc == DEFAULT_VPC:
        return
    ours = subnet.status.dns
    if spec.dns_policy == "None":
        first = next(iter(spec.dns_config.nameservers), ours)
        if first != ours:
            trace = f"kubectl juneau trace --from {pod.namespace}/{pod.name} --to {first}:53/udp"
            yield Finding(f"{pod} queries {first}, not the DNS server of its Subnet, {ours}", trace)
    else:
        yield wrong_dns_server(pod, ours)


def wrong_dns_server(pod: Pod, ours: str = "") -> Finding:
    """Return the finding that a Pod of a VPC queries the DNS server of the cluster or of its node.

    The Pod's dnsPolicy must not be `None`. `ours` is the address of the DNS server of the Pod's Subnet, or ""
    if that is unknown.
    """
    spec = pod.spec
    ours = ours or "the address .2"
    whose = "the cluster" if spec.dns_policy in _CLUSTER_FIRST else "its node"
    what = f"{pod} queries the DNS server of {whose}, not that of its Subnet, {ours}"
    reasons = [f"dnsPolicy: {spec.dns_policy}"] if spec.dns_policy not in _CLUSTER_FIRST else []
    if pod.metadata.annotation(_SKIP) == "true":
        reasons.append(f"the annotation {ANNOTATION}{_SKIP}")
    if reasons:
        return Finding(f"{what}: it has {' and '.join(reasons)}", _change(pod, "without that"))
    if may_join(pod):
        return Finding(f"{what}: juneau's webhook has not changed it", recreate_advice(pod))
    advice = _change(pod, f"with dnsPolicy: None and {ours} in dnsConfig.nameservers")
    return Finding(f"{what}: juneau's webhook does not mutate such Pods", advice)
