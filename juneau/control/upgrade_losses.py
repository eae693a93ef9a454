"""Finds what a switch to strict tenancy would take from running workloads, and writes the commands that
prevent it.

The verdicts come from the functions that nodes and controllers call, once without strict tenancy and once
with it. What the installation refuses already is no loss, so a revoked tenant does not stop the switch.
"""

from __future__ import annotations

import json
import shlex
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final, NamedTuple

from juneau.control.api.admission import tenancy as rules
from juneau.control.api.graph.object_index import Objects
from juneau.control.api.manifest.manifest_errors import printable
from juneau.control.api.resources import GROUP, Namespace, NATGateway, Pod, Service, Subnet, Vpc, VpcEndpoint
from juneau.control.api.resources.core import SYSTEM_NAMESPACE
from juneau.model.addressing import InstalledService
from juneau.model.cluster import DEFAULT_VPC
from juneau.model.netpol.semantics import NAME_LABEL
from juneau.model.tenant_trust import TRUSTING, Tenancy
from juneau.model.virtual_service_settings import InvalidSettings, read, servers_in

KINDS: Final = (Namespace, Vpc, Subnet, NATGateway, VpcEndpoint, Service, Pod)
"""The kinds that `find_losses` reads."""
ACCEPTED: Final = f"upgrade.{GROUP}/accepted-losses"
"""The annotation of the Namespace juneau-system that lists, as namespace/NAME and vpc/NAME, whose losses do
not stop an upgrade. No tenant can write it.
"""
_MAX_NAMED: Final = 5
_MAX_SELECTOR_VALUES: Final = 100


class LostAccess(NamedTuple):
    user: Pod | Service
    vpc: str


class LostServer(NamedTuple):
    vpc: str
    where: str
    entry: str
    """The entry of `tenancy.allowedServers` that allows this server and no other."""


class Losses(NamedTuple):
    access: list[LostAccess]
    servers: list[LostServer]


def is_strict(controller: Mapping[str, Any]) -> bool:
    """Return whether the installed tenancy is strict. `controller` is the Deployment juneau-controller."""
    containers = controller["spec"]["template"]["spec"]["containers"]
    return any("--strict-tenancy" in container.get("args", ()) for container in containers)


def find_losses(objects: Objects, wanted: Tenancy, services: Sequence[InstalledService]) -> Losses:
    """Return what works without strict tenancy and not with `wanted`, unless the operator has accepted it."""
    accepted = _accepted(objects)
    access = [
        loss
        for loss in (*_lost_pods(objects, wanted), *_lost_services(objects, wanted))
        if f"namespace/{loss.user.namespace}" not in accepted
    ]
    servers = [
        loss
        for vpc in objects.all(Vpc)
        if f"vpc/{vpc.name}" not in accepted
        for loss in _lost_servers(objects, vpc, wanted, services)
    ]
    return Losses(access, servers)


def _accepted(objects: Objects) -> set[str]:
    system = objects.get(Namespace, SYSTEM_NAMESPACE)
    return set(system.metadata.annotations.get(ACCEPTED, "").replace(",", " ").split()) if system else set()


def _lost_pods(objects: Objects, wanted: Tenancy) -> Iterator[LostAccess]:
    for pod in objects.all(Pod):
        subnet = objects.get(Subnet, pod.subnet)
        # juneau does not connect a Pod of the cluster network, so it cannot disconnect one.
        if subnet is None or pod.is_in_cluster_network or pod.is_deleted or pod.has_ended:
            continue
        namespace = rules.namespace_of(objects, pod)
        refused_now = rules.check_subnet_access(objects, namespace, subnet.name, TRUSTING)
        if not refused_now and rules.check_subnet_access(objects, namespace, subnet.name, wanted):
            yield LostAccess(pod, subnet.spec.vpc)


def _lost_services(objects: Objects, wanted: Tenancy) -> Iterator[LostAccess]:
    """Yield the Services that nodes would stop serving, to their own Vpc and through VpcEndpoints.

    Their backends need no check. Those are in the Service's Vpc, and strict tenancy closes only whole Vpcs.
    """
    for service in objects.all(Service):
        # kube-proxy goes on serving the cluster network. Only clients in other Vpcs depend on juneau.
        is_exposed = service.shared or objects.referring(VpcEndpoint, service)
        if service.is_deleted or (service.vpc == DEFAULT_VPC and not is_exposed):
            continue
        refused_now = rules.check_service_access(objects, service, TRUSTING)
        if not refused_now and rules.check_service_access(objects, service, wanted):
            yield LostAccess(service, service.vpc)


def _lost_servers(
    objects: Objects, vpc: Vpc, wanted: Tenancy, services: Sequence[InstalledService]
) -> Iterator[LostServer]:
    own = vpc.spec.virtual_services
    of_vpc = dict.fromkeys(_refused_servers(wanted, services, own))
    for field, entry in of_vpc:
        yield LostServer(vpc.name, f"{field} of {vpc}", entry)
    for subnet in objects.referring(Subnet, vpc):
        for field, entry in _refused_servers(wanted, services, own, subnet.spec.virtual_services):
            if (field, entry) not in of_vpc:
                yield LostServer(vpc.name, f"{field} of {subnet}", entry)
    for gateway in objects.referring(NATGateway, vpc):
        for cidr in gateway.spec.allowed_private_cidrs:
            if not wanted.allows_range(cidr):
                yield LostServer(vpc.name, f"spec.allowedPrivateCIDRs of {gateway}", str(cidr))


def _refused_servers(
    wanted: Tenancy, services: Sequence[InstalledService], *levels: Mapping[str, Mapping[str, Any]]
) -> Iterator[tuple[str, str]]:
    """Yield the field and the missing entry for each server that running services name, and `wanted` lacks.
    `levels` are the `spec.virtualServices` of a Vpc, and perhaps of one of its Subnets.
    """
    for service in services:
        given = [level[service.name] for level in levels if service.name in level]
        if service.settings is None or not given:
            continue
        try:
            settings = read(service.settings, *given, ignore_unknown=True)
            named = servers_in(service.settings, *given) if settings.enabled else []
        except InvalidSettings:  # the service does not run with them, so it loses no server
            continue
        for field, host, port in named:
            if not wanted.allows(host, port):
                entry = (f"[{host}]" if ":" in host else host) + ("" if port is None else f":{port}")
                yield f"spec.virtualServices.{service.name}.{field}", entry


# The report


def describe(objects: Objects, losses: Losses, wanted: Tenancy) -> str:
    """Return the text for the operator. Each indented line that starts with `kubectl` can be pasted."""
    lines = []
    in_vpcs = [loss for loss in losses.access if loss.vpc != DEFAULT_VPC]
    if in_vpcs:
        lines += ["These objects would lose their network:", *_describe_access(in_vpcs), ""]
        lines += [
            "To keep them, check that each namespace belongs there, and run these commands. They admit, by"
            " name, the namespaces above and those that have access anyway. Write the same into your"
            " manifests, and add later namespaces to it.",
            *_access_commands(objects, in_vpcs, wanted),
            "",
        ]
    # Vpc default takes no selector, so no command can admit a namespace to it.
    in_cluster_network = [loss for loss in losses.access if loss.vpc == DEFAULT_VPC]
    if in_cluster_network:
        lines += [
            "These Services are in the cluster network, although their namespace names a Subnet. They would"
            " no longer be reachable through VpcEndpoints, or as shared Services:",
            *_describe_access(in_cluster_network),
            "",
            "To keep them, create them and their Pods again in a namespace without the label"
            f" {GROUP}/subnet, or in their namespace's Vpc, which must then be a provider.",
            "",
        ]
    if losses.servers:
        lines.append("These servers are not in tenancy.allowedServers, so they would be refused:")
        lines += (f"  {loss.entry}: {loss.where}" for loss in losses.servers)
        entries = dict.fromkeys(
            (*wanted.servers, *filter(_can_be_listed, (loss.entry for loss in losses.servers)))
        )
        option = shlex.quote(f"tenancy.allowedServers={json.dumps(list(entries))}")
        lines += [
            "",
            "To keep them, check that every tenant may reach them, and add this option to helm upgrade. Write"
            " the same into your values.",
            f"  --set-json {option}",
            "",
        ]

    owners = {f"namespace/{loss.user.namespace}" for loss in losses.access}
    owners |= {f"vpc/{loss.vpc}" for loss in losses.servers}
    annotation = shlex.quote(f"{ACCEPTED}={','.join(sorted(owners | _accepted(objects)))}")
    lines += [
        "To accept a loss instead, leave only its namespace or Vpc in this command, and upgrade again:",
        f"  # kubectl annotate --overwrite namespace {SYSTEM_NAMESPACE} {annotation}",
        "If all namespaces belong to one trusted team, you may also set tenancy.strict=false.",
    ]
    return "\n".join(map(printable, lines))


def _describe_access(losses: Sequence[LostAccess]) -> Iterator[str]:
    users_by_cause: dict[str, list[str]] = {}
    for user, vpc in losses:
        cause = f"Namespace {user.namespace} may not use Vpc {vpc}"
        users_by_cause.setdefault(cause, []).append(f"{user.kind} {user.name}")
    for cause, users in sorted(users_by_cause.items()):
        more = f" and {len(users) - _MAX_NAMED} more" if len(users) > _MAX_NAMED else ""
        yield f"  {cause}: {', '.join(users[:_MAX_NAMED])}{more}"


def _access_commands(objects: Objects, losses: Sequence[LostAccess], wanted: Tenancy) -> Iterator[str]:
    """Yield a command for each Vpc, which gives it a selector.

    A label on the namespace would be shorter, but would move its other new Pods out of the cluster network.
    """
    needed: dict[str, set[str]] = {}
    for user, vpc in losses:
        if vpc not in needed:
            needed[vpc] = {
                namespace.name
                for namespace in objects.all(Namespace)
                if rules.check_vpc_access(objects, namespace, vpc, wanted) is None
            }
        needed[vpc].add(user.namespace)

    for vpc, names in sorted(needed.items()):
        selector: dict[str, Any]
        if len(names) <= _MAX_SELECTOR_VALUES:
            selector = {"matchExpressions": [{"key": NAME_LABEL, "operator": "In", "values": sorted(names)}]}
        else:
            label = f"vpcs.upgrade.{GROUP}/{vpc[:63].rstrip('-.')}"
            yield f"  kubectl label namespaces {' '.join(sorted(names))} {label}=allowed"
            selector = {"matchLabels": {label: "allowed"}}
        patch = json.dumps([{"op": "add", "path": "/spec/allowedNamespaces", "value": selector}])
        yield f"  kubectl patch vpcs.{GROUP} {vpc} --type=json -p {shlex.quote(patch)}"


def _can_be_listed(entry: str) -> bool:
    try:
        Tenancy(servers=(entry,))
    except ValueError:
        return False
    return True
