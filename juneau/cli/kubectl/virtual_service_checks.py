"""Checks the services that run on nodes, such as DNS and third-party ones: their settings and their state."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from juneau.cli.kubectl import condition_findings
from juneau.cli.kubectl.cluster_client import DAEMON, SYSTEM, Cluster
from juneau.cli.kubectl.findings_report import Fact, Finding
from juneau.control.api.addresses.service_problems import SERVICE_WITHOUT_ADDRESS
from juneau.control.api.cluster_settings import SERVICES_CONFIGURED
from juneau.control.api.conversion.recorded_addresses import record_of
from juneau.control.api.resources import CoreCondition, DNSZone, Pod, Subnet, Vpc, VpcEndpoint
from juneau.control.api.resources.core import PACKAGE_CONDITION
from juneau.model.dns_aliases import aliases_of
from juneau.model.domain_patterns import patterns_matching

_NAMED: Final = 3
"""The most node names in one line of the report on package versions. Further nodes are only counted."""


def settings(subnet: Subnet) -> Iterator[Finding]:
    """Yield a finding if the settings of a service in this Subnet are refused.

    The message names the object that has the setting, so all Subnets of a Vpc give the same finding.
    """
    problem = subnet.status.condition(SERVICES_CONFIGURED)
    if problem:
        yield Finding(problem.message, "correct spec.virtualServices, or install a version that accepts it")


def missing_addresses(subnet: Subnet) -> Iterator[Finding]:
    """Yield a finding for each enabled service that has no address in this Subnet."""
    ready = subnet.status.condition("Ready")
    if ready is None or ready.reason != SERVICE_WITHOUT_ADDRESS:
        return
    for message in ready.message.split("; "):
        yield condition_findings.finding_from_message(str(subnet), message)


def dns_aliases(cluster: Cluster, subnet: Subnet) -> Iterator[Finding]:
    """Yield a finding for each DNS alias that does not lead Pods of this Subnet to its service."""
    vpc = cluster.get(Vpc, subnet.spec.vpc)
    if vpc is None or not subnet.status.is_true("Ready"):  # its status does not list the services yet
        return

    running = {each.name for each in subnet.status.services}
    for name, service in aliases_of(vpc.spec.virtual_services, subnet.spec.virtual_services).items():
        owner = _private_owner(cluster, vpc, name)
        if owner is not None:
            cause = f"{owner} hides the DNS alias {name} of {vpc}, so Pods do not reach service {service}"
            yield Finding(cause, f"remove the alias, or change {owner} so that it does not cover this name")
        elif service not in running:
            yield Finding(
                f"the DNS alias {name} gets SERVFAIL in {subnet},"
                f" because service {service} does not run there",
                "install the service and enable it in spec.virtualServices, or remove the alias",
            )


def _private_owner(cluster: Cluster, vpc: Vpc, name: str) -> DNSZone | VpcEndpoint | None:
    """Return a DNSZone or a VpcEndpoint that answers the name. Both take precedence over an alias."""
    for pattern in patterns_matching(name):
        for endpoint in cluster.objects.named(VpcEndpoint, vpc.name, pattern):
            if endpoint.status.is_true("ServiceAccepted"):
                return endpoint
        for zone in cluster.objects.named(DNSZone, vpc.name, pattern.removeprefix("*.")):
            return zone
    return None


def stopped(subnet: Subnet, target: str) -> list[Finding]:
    """Return a finding if `target` is the address or DNS name of a service that once ran in the Subnet, but
    is now disabled, misconfigured or removed. Otherwise return an empty list.
    """
    record = record_of(subnet)
    first, _, domain = target.partition(".")
    is_named = domain.partition(".")[0] == "juneau" and first in record.services
    name = first if is_named else next((key for key, at in record.services.items() if at == target), "")
    if not name or any(each.name == name for each in subnet.status.services):
        return []
    advice = "enable it in spec.virtualServices; it gets the same address again"
    if subnet.status.condition(SERVICES_CONFIGURED):
        advice = f"see the note, or else {advice}"
    return [
        Finding(f"service {name} does not run in {subnet}: it is disabled, misconfigured or removed", advice)
    ]


def on_node(cluster: Cluster, node: str) -> Iterator[Finding]:
    daemon = cluster.daemon(node)
    if daemon is None or not daemon.is_ready:  # its conditions may be outdated
        return
    for package, state in _packages(daemon):
        if state.status == "False":
            cause = f"package {package} on node {node}: {state.message}"
            yield Finding(cause, f"kubectl logs -n {SYSTEM} {daemon.name}")


def versions(cluster: Cluster) -> Iterator[Fact]:
    """Yield a report line for each version of each package of services, with the nodes on which it runs."""
    nodes: dict[tuple[str, str], set[str]] = {}
    for daemon in cluster.own_pods(DAEMON):
        if not daemon.is_ready or daemon.is_deleted:
            continue
        for package, state in _packages(daemon):
            if state.status != "False":
                nodes.setdefault((package, state.message), set()).add(daemon.spec.node_name)
    for (package, message), names in sorted(nodes.items()):
        more = f" and {len(names) - _NAMED} more nodes" if len(names) > _NAMED else ""
        yield "package", f"{package}: {message} on {', '.join(sorted(names)[:_NAMED])}{more}"


def _packages(daemon: Pod) -> Iterator[tuple[str, CoreCondition]]:
    for each in daemon.status.conditions:
        if each.type.startswith(PACKAGE_CONDITION):
            yield each.type.removeprefix(PACKAGE_CONDITION), each
