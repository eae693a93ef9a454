"""Checks a Pod: it may be outside its Subnet, have no network, or use the wrong DNS server."""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import suppress
from typing import Any, Final

from juneau.cli.kubectl import condition_findings, system_pod_checks
from juneau.cli.kubectl.annotation_typos import find_annotation_mistakes
from juneau.cli.kubectl.cluster_client import SYSTEM, Cluster, Forbidden
from juneau.cli.kubectl.findings_report import Finding
from juneau.cli.kubectl.pod_status_summary import summarize_pod_state
from juneau.control.api import generated_names
from juneau.control.api import resources as res
from juneau.control.api.mutation import address_check, pod_config_files
from juneau.control.api.resources import ANNOTATION, Pod, Service
from juneau.model import probe_ports
from juneau.model.cluster import DEFAULT_SUBNET, DEFAULT_VPC

_EXCLUDED_NAMESPACES: Final = ("kube-system", SYSTEM)
"""The namespaces that the webhooks exclude."""
_MIRROR_ANNOTATION: Final = "kubernetes.io/config.mirror"
_PULL_FAILURES: Final = ("ErrImagePull", "ImagePullBackOff", "ErrImageNeverPull", "InvalidImageName")
_DNS_OPT_OUT_ANNOTATION: Final = "dns-inject-skip"
_CLUSTER_FIRST: Final = ("", "ClusterFirst", "ClusterFirstWithHostNet")


def check_pod(cluster: Cluster, pod: Pod) -> Iterator[Finding]:
    """Yield the problems with a Pod's Subnet, network and init containers, unless it has ended or is being
    deleted.
    """
    if pod.has_ended or pod.is_deleted:
        return
    yield from check_outside_subnet(cluster, pod)
    yield from check_vpc_network(cluster, pod)
    yield from _check_init_image(pod)


def _check_init_image(pod: Pod) -> Iterator[Finding]:
    """Yield a finding if a node cannot pull the image of an init container that juneau has added."""
    our_containers = [address_check.NAME, pod_config_files.WRITER]
    for status in (pod.status.model_extra or {}).get("initContainerStatuses") or ():
        reason = status.get("state", {}).get("waiting", {}).get("reason")
        if status["name"] in our_containers and reason in _PULL_FAILURES:
            image = f"{status['image']}, the image of juneau's init container"
            cause = f"{pod} cannot start: node {pod.spec.node_name} cannot pull {image} ({reason})"
            advice = "set the chart's initImage to an image with sh that needs no pull secret"
            yield Finding(cause, f"{advice}; the Pod keeps its image, so then {recreate_advice(pod)}")


def check_vpc_network(cluster: Cluster, pod: Pod) -> Iterator[Finding]:
    """Yield the network problems of a Pod of a VPC.

    These are: its namespace may not use the Subnet, it has no address or has lost its interface, or its
    node's daemon is not ready.
    """
    interface = interface_of(cluster, pod)
    if interface:
        yield from condition_findings.check_namespace_allowed(interface, str(pod))
    yield from check_address(cluster, pod)
    yield from check_interface(cluster, pod)
    if cluster.vpc_of(pod) != DEFAULT_VPC and pod.spec.node_name:
        yield from system_pod_checks.check_daemon(cluster, pod.spec.node_name)


def interface_of(cluster: Cluster, pod: Pod) -> res.NetworkInterface | None:
    """Return the Pod's NetworkInterface, but not that of an earlier Pod with the same name."""
    interface = cluster.get(res.NetworkInterface, generated_names.interface(pod.name), pod.namespace)
    if interface is None or interface.spec.pod_ref.uid != pod.metadata.uid:
        return None
    return interface


def may_join_subnet(pod: Pod) -> bool:
    """Return whether the Pod could be in a Subnet if it were recreated.

    Pods with hostNetwork, mirror Pods and Pods of the namespaces that the webhooks exclude cannot.
    """
    is_special = pod.spec.host_network or _MIRROR_ANNOTATION in pod.metadata.annotations
    return not is_special and pod.namespace not in _EXCLUDED_NAMESPACES


def recreate_advice(pod: Pod) -> str:
    """Return advice for the user on recreating the Pod: to delete it if a controller would replace it, and
    otherwise to create it again.
    """
    owner = next((reference for reference in pod.owners if reference.controller), None)
    return f"delete it, so that {owner.kind} {owner.name} replaces it" if owner else "create it again"


def _change_advice(pod: Pod, desired_state: str) -> str:
    """Return advice on getting a Pod into `desired_state`, such as "with the annotation X". If a controller
    owns the Pod, its template must be changed. Otherwise the Pod must be created again.
    """
    if any(owner.controller for owner in pod.owners):
        return f"change its template, so that it is {desired_state}"
    return f"create it again {desired_state}"


def check_outside_subnet(cluster: Cluster, pod: Pod) -> Iterator[Finding]:
    """Yield why a Pod that seems to be meant for a Subnet is not there."""
    if pod.metadata.annotation("subnet"):
        if pod.subnet != DEFAULT_SUBNET and cluster.get(res.Subnet, pod.subnet) is None:
            yield Finding(f"{pod} names Subnet {pod.subnet}, which does not exist", "create it")
        return
    if not may_join_subnet(pod):
        return

    # The Pod lacks the annotation. The user may have tried to write it.
    symptom = f"{pod} is in the cluster network"
    key = f"{ANNOTATION}subnet"
    mistakes = list(find_annotation_mistakes(pod, "subnet"))
    for mistake in mistakes:
        yield Finding(f"{symptom}: {mistake}", _change_advice(pod, f"with the annotation {key}"))

    # If its namespace names a Subnet, the webhook would have added the annotation, had it seen the Pod.
    namespace = cluster.get(res.Namespace, pod.namespace)
    subnet = cluster.get(res.Subnet, namespace.subnet) if namespace else None
    if not mistakes and subnet is not None and subnet.spec.vpc != DEFAULT_VPC:
        cause = f"it was created before its namespace got the label {key}, or before juneau was installed"
        yield Finding(f"{symptom}: {cause}", _move_advice(cluster, pod, subnet))


def _move_advice(cluster: Cluster, pod: Pod, subnet: res.Subnet) -> str:
    """Return advice on moving a working Pod from the cluster network into `subnet`.

    The Subnet must be ready, and the Pod's Services must move too, or they would lose this backend.
    """
    if not subnet.status.is_true("Ready"):
        return f"leave it there, because {subnet} is not ready"
    advice = f"only if it should move into {subnet}: {recreate_advice(pod)}"
    services = cluster.all(Service, pod.namespace)
    services_to_move = [
        service.name for service in services if service.selects(pod) and service.vpc != subnet.spec.vpc
    ]
    if services_to_move:
        advice += (
            f", and annotate Service {', '.join(services_to_move)} with {ANNOTATION}vpc={subnet.spec.vpc}"
        )
    return advice


def check_address(cluster: Cluster, pod: Pod) -> Iterator[Finding]:
    """Yield why a Pod of a VPC has no address of its Subnet."""
    if cluster.vpc_of(pod) == DEFAULT_VPC or pod.spec.scheduling_gates:
        return  # it is in no VPC, or gets no address until its scheduling gates are removed
    symptom = f"{pod} has no address in Subnet {pod.subnet}"
    interface = interface_of(cluster, pod)
    if interface is None:  # the controller should have created it, so the controller may be down
        if not pod.status.pod_ip:
            yield from system_pod_checks.check_controller(cluster, symptom)
    elif interface.status.address and pod.status.pod_ip not in ("", interface.status.address):
        # The Pod has another address than juneau has allocated, so it was started without juneau's CNI
        # plugin. The same would happen to a new Pod, unless the node's daemon is ready now.
        advice = recreate_advice(pod)
        if not _is_daemon_known_ready(cluster, pod.spec.node_name):
            advice = f"when juneau's daemon on its node is ready, {advice}"
        yield Finding(f"{symptom}: it has got {pod.status.pod_ip} from another network", advice)
    elif not pod.status.pod_ip:  # the interface's Ready condition may say why
        yield from condition_findings.check_ready(cluster, interface, symptom)


def _is_daemon_known_ready(cluster: Cluster, node: str) -> bool:
    """Return whether juneau's daemon on a node is ready, or False if the user may not read its Pod."""
    try:
        return not list(system_pod_checks.check_daemon(cluster, node))
    except Forbidden:
        return False


def check_interface(cluster: Cluster, pod: Pod) -> Iterator[Finding]:
    """Yield a finding if a running Pod has lost its interface. Its node then deletes the NetworkEndpoint."""
    is_running = pod.spec.node_name and pod.status.phase == "Running" and not pod.is_deleted
    if not is_running or pod.subnet == DEFAULT_SUBNET:
        return
    interface = interface_of(cluster, pod)
    if interface is None or not pod.status.pod_ip or pod.status.pod_ip != interface.status.address:
        return  # juneau has never connected it, which `check_address` reports

    if cluster.get(res.NetworkEndpoint, interface.name, pod.namespace) is None:
        cause = f"{pod} has lost its interface on node {pod.spec.node_name}, as after an uninstall of juneau"
        yield Finding(cause, recreate_advice(pod))


def check_started(cluster: Cluster, pod: Pod) -> Iterator[Finding]:
    """Yield why a Pod has no network: it has ended, or it has no address. For the latter, give a cause within
    juneau, or else the reason that Kubernetes gives. Yield nothing for a live Pod with an address.
    """
    if pod.has_ended:
        yield Finding(f"{pod} has no network: it has ended", _describe_command(pod))
    elif not pod.status.pod_ip:
        findings = list(check_address(cluster, pod))
        if not findings and cluster.vpc_of(pod) != DEFAULT_VPC and pod.spec.node_name:
            findings = list(system_pod_checks.check_daemon(cluster, pod.spec.node_name))
        yield from findings or [finding_from_kubernetes(cluster, pod)]


def finding_from_kubernetes(cluster: Cluster, pod: Pod) -> Finding:
    """Return what Kubernetes says about a Pod without an address."""
    reason = summarize_pod_state(pod)
    with suppress(Forbidden):  # if the user may not read Events, report only the Pod's state
        warnings = _warning_messages(cluster, pod)
        if warnings:
            reason = f"{warnings[-1]} (its last warning; now: {reason})"
    return Finding(f"{pod} has no network: {reason}", _describe_command(pod))


def _describe_command(pod: Pod) -> str:
    return f"kubectl describe -n {pod.namespace} pod/{pod.name}"


def _warning_messages(cluster: Cluster, pod: Pod) -> list[str]:
    return [event["message"] for event in warning_events(cluster, pod)]


def warning_events(cluster: Cluster, pod: Pod) -> list[dict[str, Any]]:
    """Return the Pod's Events of the type Warning that have a message, as JSON objects, the oldest first."""
    selector = f"--field-selector=type=Warning,involvedObject.uid={pod.metadata.uid}"
    events = cluster.items("events", f"--namespace={pod.namespace}", selector)
    events.sort(key=lambda event: event.get("lastTimestamp") or event.get("eventTime") or "")
    return [event for event in events if event.get("message")]


def original_probe_ports(pod: Pod) -> dict[int, int]:
    """Return the port that the user wrote for each probe port to which the webhook has moved a probe."""
    return probe_ports.read(pod.metadata.annotation(probe_ports.ANNOTATION))


def check_probe_redirect(cluster: Cluster, pod: Pod) -> Iterator[Finding]:
    """Yield a finding if a Pod is not ready, and its Events show that the kubelet has followed a probe's HTTP
    redirect to a port at which it cannot reach the Pod.
    """
    if pod.is_ready or not pod.status.pod_ip:
        return
    probe_ports_in_use = original_probe_ports(pod)
    if not probe_ports_in_use:
        return  # the webhook has moved none of its probes to a probe port
    failure_pattern = rf'probe failed: \w+ "(https?://{re.escape(pod.status.pod_ip)}(?::(\d+))?(?:/[^"]*)?)"'
    for message in reversed(_warning_messages(cluster, pod)):
        failure = re.search(failure_pattern, message)
        if failure is None:
            continue
        url, port = failure.groups()
        # Every probe begins at a probe port, so a URL with another port must come from a redirect.
        if int(port or 0) not in probe_ports_in_use:
            explanation = "in a Subnet, the kubelet reaches only probe ports"
            cause = f"a probe of {pod} was redirected to {url}; {explanation}"
            yield Finding(cause, "give the probe the path of the redirect's target")
            return


def check_dns_server_unless_opted_out(cluster: Cluster, pod: Pod) -> Iterator[Finding]:
    """Yield a finding if a Pod of a VPC uses the node's or the cluster's DNS server, unless it has opted out
    with the annotation `dns-inject-skip` or with name servers in its dnsConfig.
    """
    if expects_subnet_dns(pod):
        yield from check_dns_server(cluster, pod)


def expects_subnet_dns(pod: Pod) -> bool:
    """Return whether the Pod has neither opted out of its Subnet's DNS server, nor named servers of its
    own.
    """
    return pod.metadata.annotation(_DNS_OPT_OUT_ANNOTATION) != "true" and not pod.spec.dns_config.nameservers


def check_dns_server(cluster: Cluster, pod: Pod) -> Iterator[Finding]:
    """Yield a finding if a Pod of a VPC has a first name server other than its Subnet's."""
    subnet = cluster.get(res.Subnet, pod.subnet)
    spec = pod.spec
    if subnet is None or subnet.spec.vpc == DEFAULT_VPC:
        return
    subnet_server = subnet.status.dns
    if spec.dns_policy == "None":  # only the servers in dnsConfig are used
        first_server = next(iter(spec.dns_config.nameservers), subnet_server)
        if first_server != subnet_server:
            trace_command = (
                f"kubectl juneau trace --from {pod.namespace}/{pod.name} --to {first_server}:53/udp"
            )
            yield Finding(
                f"{pod} queries {first_server}, not the DNS server of its Subnet, {subnet_server}",
                trace_command,
            )
    else:  # with any other policy, the kubelet puts the cluster's or the node's server first
        yield wrong_dns_server_finding(pod, subnet_server)


def wrong_dns_server_finding(pod: Pod, subnet_server: str = "") -> Finding:
    """Return the finding that a Pod of a VPC queries the DNS server of the cluster or of its node.

    The Pod's dnsPolicy must not be `None`. `subnet_server` is the address of the DNS server of the Pod's
    Subnet, or "" if that is unknown.
    """
    spec = pod.spec
    subnet_server = subnet_server or "the address .2"
    server_owner = "the cluster" if spec.dns_policy in _CLUSTER_FIRST else "its node"
    symptom = f"{pod} queries the DNS server of {server_owner}, not that of its Subnet, {subnet_server}"

    # Either the Pod has opted out, or the webhook has missed it, or the webhook skips such Pods.
    opt_outs = [f"dnsPolicy: {spec.dns_policy}"] if spec.dns_policy not in _CLUSTER_FIRST else []
    if pod.metadata.annotation(_DNS_OPT_OUT_ANNOTATION) == "true":
        opt_outs.append(f"the annotation {ANNOTATION}{_DNS_OPT_OUT_ANNOTATION}")
    if opt_outs:
        return Finding(f"{symptom}: it has {' and '.join(opt_outs)}", _change_advice(pod, "without that"))
    if may_join_subnet(pod):
        return Finding(f"{symptom}: juneau's webhook has not changed it", recreate_advice(pod))
    advice = _change_advice(pod, f"with dnsPolicy: None and {subnet_server} in dnsConfig.nameservers")
    return Finding(f"{symptom}: juneau's webhook does not mutate such Pods", advice)
