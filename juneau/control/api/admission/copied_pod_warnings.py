"""Warns if a new Pod is a copy of a mutated Pod, and carries settings of another Subnet.

A copy may lack the annotations, and an author may have written the same values by hand. So they are not
changed; admission warns if they cannot work in the new Pod's Subnet or namespace.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import suppress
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
    objects: Objects, given: Pod, made: Pod, installation: Installation
) -> Iterator[Refusal]:
    """Yield a warning for each setting that was copied from another Pod and cannot work in this one.

    `given` is the Pod before mutation, and `made` is the Pod after it.
    """
    subnet = pod_subnet_and_dns.subnet_of(objects, made)
    causes = [
        *_copied_dns_messages(objects, given, subnet, installation),
        *_copied_variable_messages(objects, given, subnet, installation),
        *_copied_probe_messages(objects, given),
    ]
    if subnet is None and pod_config_files.writer_of(given.spec):
        causes.append(
            f"init container {pod_config_files.WRITER} writes files for a Subnet, but the Pod is in none"
        )
    return (Refusal(cause, _HINT) for cause in causes)


def _possible_origin_subnets(objects: Objects, own: Subnet | None, text: str) -> Iterator[Subnet]:
    """Yield the Subnets for which `text`, a nameserver or the value of a variable, may have been generated.

    The first is `own`, the Pod's Subnet, unless it is None. Then come the Subnets of Vpcs other than
    `default` that contain one of the first four IPv4 addresses in `text`. Of Subnets with the same CIDR, only
    four are considered.
    """
    if own is not None:
        yield own
    for address in islice(_ADDRESS.finditer(text), _MAX_ADDRESSES):
        with suppress(ValueError):
            for same in objects.subnets_with(IPv4Address(address[0])):
                yield from (
                    each for each in islice(same, _MAX_SUBNETS_PER_CIDR) if each.spec.vpc != DEFAULT_VPC
                )


def _copied_dns_messages(
    objects: Objects, pod: Pod, own: Subnet | None, installation: Installation
) -> Iterator[str]:
    config = pod.spec.dns_config
    domain = installation.domain
    if pod.spec.dns_policy != "None" or not config.nameservers:
        return
    server = config.nameservers[0]
    subnets = _possible_origin_subnets(objects, own, server)
    source = next((each for each in subnets if pod_subnet_and_dns.dns_server(each) == server), None)
    if source is None:
        return
    if source is not own:  # not by name, because it may be another tenant's
        yield f"dnsConfig.nameservers: {server} answers only in another Subnet than the Pod's"
    namespace = next(iter(config.searches), "").partition(".")[0]
    if namespace != pod.namespace and config.searches[:3] == pod_subnet_and_dns.searches(namespace, domain):
        yield f"dnsConfig.searches: short names resolve in namespace {namespace}, not to {pod.namespace}"


def _copied_variable_messages(
    objects: Objects, pod: Pod, own: Subnet | None, installation: Installation
) -> Iterator[str]:
    env = [each for container in (*pod.spec.init_containers, *pod.spec.containers) for each in container.env]
    running = cache(lambda: pod_subnet_and_dns.services_of(objects, own, installation) if own else [])
    for service in installation.services:
        named = {(e.name, e.value) for e in env if "{" in service.pod_env.get(e.name, "")}
        for _, text in sorted(named)[:_MAX_VALUES]:
            for subnet in _possible_origin_subnets(objects, own, text):
                found = named & pod_subnet_and_dns.variables(service, subnet, installation.domain).items()
                if found:
                    named -= found
                    if subnet is not own or service not in running():
                        name, value = min(found)
                        yield f"variable {name}: {value} is for a service {service.name} that the Pod lacks"


def _copied_probe_messages(objects: Objects, pod: Pod) -> Iterator[str]:
    if pod.metadata.annotation(probe_ports.ANNOTATION):  # it maps them to the original ports
        return
    called = probe_finder.undeclared_probe_ports(pod)
    if not called:
        return
    vpcs = (vpc for vpc in objects.all(Vpc) if vpc.status.vpc_id and vpc.name != DEFAULT_VPC)
    found = called.intersection(port for vpc in vpcs for port in probe_ports.ports_of(vpc.status.vpc_id))
    if found:
        port = min(found)
        yield f"a probe or hook calls port {port}, which looks like one that juneau chose for another Pod"
