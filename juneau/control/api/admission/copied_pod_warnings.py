"""Warns if a new Pod is a copy of a mutated Pod, and carries settings of another Subnet.

A copy may lack the annotations, and an author may have written the same values by hand. So they are not
changed; admission warns if they cannot work in the new Pod's Subnet or namespace.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from functools import cache
from ipaddress import IPv4Address
from itertools import islice
from typing import Final

from juneau.control.api.admission.refusal_and_common_rules import Refusal
from juneau.control.api.cluster_settings import Installation
from juneau.control.api.graph.object_index import Objects
from juneau.control.api.mutation import pod_config_files, pod_subnet_and_dns, probe_finder
from juneau.control.api.resources import Pod, Subnet, Vpc
from juneau.model import probe_ports
from juneau.model.addressing import InstalledService
from juneau.model.cluster import DEFAULT_VPC

_HINT: Final = "to copy a running Pod, use its original manifest, or kubectl debug --keep-annotations"
_ADDRESS: Final = re.compile(r"[0-9]{1,3}(?:\.[0-9]{1,3}){3}")
_MAX_VALUES: Final = 16
"""The most distinct values of one virtual service's environment variables that are checked in one Pod."""
_MAX_ADDRESSES: Final = 4
"""The most IPv4 addresses in one nameserver entry or environment variable whose Subnets are looked up."""
_MAX_SUBNETS_PER_CIDR: Final = 4
"""The most Subnets with one CIDR that are tried as the origin of a copied address. Most virtual services have
the same address in all of them.
"""


def warn_of_copied_settings(
    objects: Objects, written: Pod, mutated: Pod, installation: Installation
) -> Iterator[Refusal]:
    """Yield a warning for each setting that was copied from another Pod and cannot work in this one.

    `written` is the Pod before mutation, and `mutated` is the Pod after it.
    """
    subnet = pod_subnet_and_dns.subnet_of(objects, mutated)
    causes = [
        *_copied_dns_messages(objects, written, subnet, installation),
        *_copied_variable_messages(objects, written, subnet, installation),
        *_copied_probe_messages(objects, written),
    ]
    if subnet is None and pod_config_files.writer_of(written.spec):
        causes.append(
            f"init container {pod_config_files.WRITER} writes files for a Subnet, but the Pod is in none"
        )
    return (Refusal(cause, _HINT) for cause in causes)


def _possible_origin_subnets(objects: Objects, pod_subnet: Subnet | None, text: str) -> Iterator[Subnet]:
    """Yield the Subnets for which `text`, a nameserver or the value of a variable, may have been generated:
    first the Pod's own Subnet, and then the tenants' Subnets that contain an IPv4 address in `text`.
    """
    if pod_subnet is not None:
        yield pod_subnet

    # A tenant can write any text, so both the addresses and the Subnets for each CIDR are limited.
    for match in islice(_ADDRESS.finditer(text), _MAX_ADDRESSES):
        try:
            address = IPv4Address(match[0])
        except ValueError:  # such as 999.0.0.1
            continue
        for subnets_with_same_cidr in objects.subnets_with(address):
            for subnet in islice(subnets_with_same_cidr, _MAX_SUBNETS_PER_CIDR):
                if subnet.spec.vpc != DEFAULT_VPC:
                    yield subnet


def _copied_dns_messages(
    objects: Objects, pod: Pod, pod_subnet: Subnet | None, installation: Installation
) -> Iterator[str]:
    """Yield a message if the Pod has the DNS server that juneau sets for another Subnet, and one if it has
    the search domains of another namespace.
    """
    config = pod.spec.dns_config
    domain = installation.domain
    if pod.spec.dns_policy != "None" or not config.nameservers:
        return  # a copy would have dnsPolicy None and a first nameserver, because juneau sets both
    server = config.nameservers[0]
    candidates = _possible_origin_subnets(objects, pod_subnet, server)
    origin = next((subnet for subnet in candidates if pod_subnet_and_dns.dns_server(subnet) == server), None)
    if origin is None:
        return  # no Subnet has this DNS server, so the author has chosen it
    if origin is not pod_subnet:
        # The message does not name that Subnet, because it may be another tenant's.
        yield f"dnsConfig.nameservers: {server} answers only in another Subnet than the Pod's"

    # The first search domain that juneau sets is NAMESPACE.svc.DOMAIN.
    namespace = next(iter(config.searches), "").partition(".")[0]
    generated_searches = pod_subnet_and_dns.cluster_search_domains(namespace, domain)
    if namespace != pod.namespace and config.searches[:3] == generated_searches:
        yield f"dnsConfig.searches: short names resolve in namespace {namespace}, not to {pod.namespace}"


def _copied_variable_messages(
    objects: Objects, pod: Pod, pod_subnet: Subnet | None, installation: Installation
) -> Iterator[str]:
    """Yield a message for environment variables that juneau has generated for a virtual service of another
    Subnet, or for a service that does not run in the Pod's Subnet.
    """

    @cache
    def running_services() -> list[InstalledService]:
        return pod_subnet_and_dns.services_of(objects, pod_subnet, installation) if pod_subnet else []

    containers = (*pod.spec.init_containers, *pod.spec.containers)
    env = [variable for container in containers for variable in container.env]
    for service in installation.services:
        # Only a variable whose template has a placeholder, such as {address}, can reveal its origin.
        unexplained = {(v.name, v.value) for v in env if "{" in service.pod_env.get(v.name, "")}
        # Look for a Subnet for which juneau would generate the same values. Each variable is then explained,
        # and is not compared with further Subnets.
        for _, text in sorted(unexplained)[:_MAX_VALUES]:
            for subnet in _possible_origin_subnets(objects, pod_subnet, text):
                generated = pod_subnet_and_dns.service_variables(service, subnet, installation.domain)
                from_this_subnet = unexplained & generated.items()
                if not from_this_subnet:
                    continue
                unexplained -= from_this_subnet
                # The variables work only if they are for the Pod's own Subnet, and the service runs there.
                if subnet is not pod_subnet or service not in running_services():
                    name, value = min(from_this_subnet)
                    yield f"variable {name}: {value} is for a service {service.name} that the Pod lacks"


def _copied_probe_messages(objects: Objects, pod: Pod) -> Iterator[str]:
    """Yield a message if a probe or hook calls one of the ports to which juneau moves the probes of a Vpc's
    Pods.
    """
    if pod.metadata.annotation(probe_ports.ANNOTATION):
        return  # the annotation maps such ports back to the application's ports, so the probes work
    called_ports = probe_finder.undeclared_probe_ports(pod)
    if not called_ports:
        return
    # juneau derives the ports from the id of a Vpc, so compare with those of each Vpc that has an id.
    vpcs = (vpc for vpc in objects.all(Vpc) if vpc.status.vpc_id and vpc.name != DEFAULT_VPC)
    copied_ports = called_ports.intersection(
        port for vpc in vpcs for port in probe_ports.ports_of(vpc.status.vpc_id)
    )
    if copied_ports:
        port = min(copied_ports)
        yield f"a probe or hook calls port {port}, which looks like one that juneau chose for another Pod"
