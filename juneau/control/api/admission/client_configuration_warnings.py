"""Warns if a new Pod lacks the variables and the file of a service, or overrides some of those variables."""

from __future__ import annotations

from collections.abc import Iterator

from juneau.control.api.admission.refusal_and_common_rules import Refusal
from juneau.control.api.cluster_settings import Installation
from juneau.control.api.graph.object_index import Objects
from juneau.control.api.mutation import pod_config_files, pod_subnet_and_dns
from juneau.control.api.resources import Container, Pod, Subnet
from juneau.model.addressing import InstalledService


def find_warnings(objects: Objects, pod: Pod, installation: Installation) -> Iterator[Refusal]:
    """Yield the warnings about a new Pod, which has been mutated."""
    subnet = pod_subnet_and_dns.subnet_of(objects, pod)
    if subnet is None:
        return  # the Pod is in the cluster network, or its Subnet is missing

    yield from _warn_of_missing_addresses(objects, pod, subnet, installation)
    for service in pod_subnet_and_dns.services_of(objects, subnet, installation):
        for container in (*pod.spec.init_containers, *pod.spec.containers):
            yield from _warn_of_mixed_cas(container, service)


def _warn_of_missing_addresses(
    objects: Objects, pod: Pod, subnet: Subnet, installation: Installation
) -> Iterator[Refusal]:
    """Warn of each virtual service that is enabled in the Pod's Subnet, but has no address there."""
    for name, problem in pod_subnet_and_dns.address_problems(objects, subnet, installation).items():
        cause = problem.cause
        advice = problem.advice
        if problem.holder and problem.holder.namespace not in ("", pod.namespace):
            # The holder may be another tenant's, so the warning must not name it.
            cause = "a Pod of another namespace had that address before it"
            advice = "ask the cluster's operator to free it"

        effect = "the Pod cannot reach it, and gets none of its variables or files"
        yield Refusal(
            f"service {name} has no address in {subnet}, because {cause}, so {effect}",
            f"{advice}; then create this Pod again",
            because=(subnet.key,),
        )


def _warn_of_mixed_cas(container: Container, service: InstalledService) -> Iterator[Refusal]:
    """Warn if only some of the variables that should name the service's file of CAs do so.

    Each program prefers another variable: curl reads CURL_CA_BUNDLE before SSL_CERT_FILE. We set the others
    all the same, because a container that sets one for Node.js may rely on ours for git.
    """
    file = service.pod_file
    if file is None or not pod_config_files.has_cas(file.text):
        return

    # Take the variables that the service wants to point to its file. Mutation has not overwritten those that
    # the author has set, so these have another value.
    variables = [variable for variable in container.env if service.pod_env.get(variable.name) == file.path]
    set_by_author = ", ".join(variable.name for variable in variables if variable.value != file.path)
    set_by_juneau = ", ".join(variable.name for variable in variables if variable.value == file.path)
    if set_by_author and set_by_juneau:
        yield Refusal(
            f"container {container.name} sets {set_by_author}, but juneau sets {set_by_juneau} to"
            f" {file.path}, so some programs will not trust your CAs, and others will not trust service"
            f" {service.name}",
            "set all these variables to one file that has the CAs of both",
        )
