"""Checks the services that run on nodes, such as DNS and third-party ones: their settings and their state."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Final

from juneau.cli.kubectl import condition_findings
from juneau.cli.kubectl.cluster_client import DAEMON, SYSTEM, Cluster
from juneau.cli.kubectl.findings_report import Fact, Finding
from juneau.control.api.addresses.service_problems import SERVICE_WITHOUT_ADDRESS
from juneau.control.api.admission import service_packages
from juneau.control.api.cluster_settings import SERVICES_CONFIGURED
from juneau.control.api.conversion.recorded_addresses import record_of
from juneau.control.api.resources import CoreCondition, DNSZone, Pod, ServicePackage, Subnet, Vpc, VpcEndpoint
from juneau.control.api.resources.core import PACKAGE_CONDITION
from juneau.model.dns_aliases import aliases_of
from juneau.model.domain_patterns import patterns_matching

_MAX_NAMED_NODES: Final = 3
"""The most node names in one line of the report on package versions. Further nodes are only counted."""


def check_settings(subnet: Subnet) -> Iterator[Finding]:
    """Yield a finding if the settings of a service in this Subnet are refused.

    The message names the object that has the setting, so all Subnets of a Vpc give the same finding.
    """
    problem = subnet.status.condition(SERVICES_CONFIGURED)
    if problem:
        yield Finding(problem.message, "correct spec.virtualServices, or install a version that accepts it")


def check_addresses(subnet: Subnet) -> Iterator[Finding]:
    """Yield a finding for each enabled service that has no address in this Subnet."""
    ready = subnet.status.condition("Ready")
    if ready is None or ready.reason != SERVICE_WITHOUT_ADDRESS:
        return
    for message in ready.message.split("; "):  # the controller joins one message for each service
        yield condition_findings.finding_from_message(str(subnet), message)


def check_dns_aliases(cluster: Cluster, subnet: Subnet) -> Iterator[Finding]:
    """Yield a finding for each DNS alias that does not lead Pods of this Subnet to its service."""
    vpc = cluster.get(Vpc, subnet.spec.vpc)
    if vpc is None or not subnet.status.is_true("Ready"):  # its status does not list the services yet
        return

    running_services = {entry.name for entry in subnet.status.services}
    for name, service in aliases_of(vpc.spec.virtual_services, subnet.spec.virtual_services).items():
        owner = _find_private_name_owner(cluster, vpc, name)
        if owner is not None:
            cause = f"{owner} hides the DNS alias {name} of {vpc}, so Pods do not reach service {service}"
            if isinstance(owner, DNSZone):  # its domain cannot be changed
                uncover = f"replace {owner} with a zone whose domain does not cover this name"
            else:
                uncover = f"change spec.dnsNames of {owner} so that they do not cover this name"
            yield Finding(cause, f"remove the alias, or {uncover}")
        elif service not in running_services:
            yield Finding(
                f"the DNS alias {name} gets SERVFAIL in {subnet},"
                f" because service {service} does not run there",
                "install the service and enable it in spec.virtualServices, or remove the alias",
            )


def _find_private_name_owner(cluster: Cluster, vpc: Vpc, name: str) -> DNSZone | VpcEndpoint | None:
    """Return a DNSZone or a VpcEndpoint that answers the name. Both take precedence over an alias."""
    # The patterns are the name itself, and a wildcard for each of its parent domains.
    for pattern in patterns_matching(name):
        for endpoint in cluster.objects.named(VpcEndpoint, vpc.name, pattern):
            if endpoint.status.is_true("ServiceAccepted"):
                return endpoint
        for zone in cluster.objects.named(DNSZone, vpc.name, pattern.removeprefix("*.")):
            return zone
    return None


def check_target_is_running(subnet: Subnet, target: str) -> list[Finding]:
    """Return a finding if `target` is the address or DNS name of a service that once ran in the Subnet, but
    is now disabled, misconfigured or removed. Otherwise return an empty list.
    """
    # The Subnet's record keeps the address of every service that has ever run there.
    recorded_addresses = record_of(subnet).services
    first_label, _, domain = target.partition(".")
    # The DNS name of a service begins with NAME.juneau.
    is_service_name = domain.partition(".")[0] == "juneau" and first_label in recorded_addresses
    if is_service_name:
        name = first_label
    else:
        name = next((service for service, address in recorded_addresses.items() if address == target), "")
    if not name or any(running.name == name for running in subnet.status.services):
        return []

    cause = f"service {name} does not run in {subnet}: it is disabled, misconfigured or removed"
    advice = "enable it in spec.virtualServices; it gets the same address again"
    if subnet.status.condition(SERVICES_CONFIGURED):  # the report has a note about refused settings
        advice = f"see the note, or else {advice}"
    return [Finding(cause, advice)]


def check_packages_on_node(cluster: Cluster, node: str) -> Iterator[Finding]:
    """Yield a finding for each package of services that has failed on a node."""
    daemon = cluster.daemon_pod(node)
    if daemon is None or not daemon.is_ready:  # its conditions may be outdated
        return
    for package, condition in _package_conditions(daemon):
        if condition.status == "False":
            cause = f"package {package} on node {node}: {condition.message}"
            declared = cluster.get(ServicePackage, package)
            pods = (
                f"-n {declared.spec.namespace} -l app={package}"
                if declared
                else f"-n {SYSTEM} -l app={DAEMON}"
            )
            yield Finding(cause, f"kubectl get pods {pods} -o wide, and read the log of those on {node}")


def check_package(cluster: Cluster, package: ServicePackage) -> Iterator[Finding]:
    """Yield a finding if a package's namespace has lost what admission has required of it."""
    for refusal in service_packages.check_namespace(cluster.objects, package):
        yield Finding(f"{package}: {refusal.cause}", refusal.hint)


def package_version_facts(cluster: Cluster) -> Iterator[Fact]:
    """Yield a report line for each version of each package of services, with the nodes on which it runs."""
    nodes_by_version: dict[tuple[str, str], set[str]] = {}
    for daemon in cluster.system_pods(DAEMON):
        if not daemon.is_ready or daemon.is_deleted:
            continue
        for package, condition in _package_conditions(daemon):
            if condition.status != "False":  # the package has not failed, so the message names its version
                message = re.sub(r" in Pod \S+", "", condition.message)  # each node has another one
                nodes_by_version.setdefault((package, message), set()).add(daemon.spec.node_name)
    for (package, message), names in sorted(nodes_by_version.items()):
        more = f" and {len(names) - _MAX_NAMED_NODES} more nodes" if len(names) > _MAX_NAMED_NODES else ""
        yield "package", f"{package}: {message} on {', '.join(sorted(names)[:_MAX_NAMED_NODES])}{more}"


def _package_conditions(daemon: Pod) -> Iterator[tuple[str, CoreCondition]]:
    """Yield the name of each package of services, with the condition in which the daemon's Pod reports it."""
    for condition in daemon.status.conditions:
        if condition.type.startswith(PACKAGE_CONDITION):
            yield condition.type.removeprefix(PACKAGE_CONDITION), condition
