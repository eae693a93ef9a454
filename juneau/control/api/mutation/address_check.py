"""Prepares a tenant's Pod for a node that starts it without juneau's CNI plugin (decision 0098).

Such a Pod gets an address of the cluster network. An annotation records the CIDR that it should be in, which
allows the controller to delete it. On request, a first init container also keeps its containers from
starting.
"""

from __future__ import annotations

from ipaddress import IPv4Network
from typing import Final

from juneau.control.api.cluster_settings import Installation
from juneau.control.api.mutation.pod_config_files import init_container
from juneau.control.api.resources import GROUP, Container, EnvVar, Pod, PodSpec

ADMITTED_CIDR: Final = f"admitted.{GROUP}/cidr"
"""The annotation. It has a prefix of its own, because earlier webhooks refuse unknown keys of juneau."""
POD_DELETED: Final = "DeletedOutsideSubnet"
"""The reason of the Event with which the controller reports a deletion."""
NAME: Final = "juneau-address-check"
_POD_IP: Final = EnvVar(
    name="POD_IP", value_from={"fieldRef": {"apiVersion": "v1", "fieldPath": "status.podIP"}}
)
_ADJUSTABLE: Final = ("resources", "imagePullPolicy", "securityContext")
"""The container's fields that others may set. Cluster policies need them, and none makes the check pass."""


def recorded_cidr(pod: Pod) -> str:
    return pod.metadata.annotations.get(ADMITTED_CIDR, "")


def with_record(pod: Pod, cidr: str) -> Pod:
    if recorded_cidr(pod) == cidr:
        return pod
    return pod.with_metadata(annotations=pod.metadata.annotations | {ADMITTED_CIDR: cidr})


def container_of(spec: PodSpec) -> Container | None:
    return next((container for container in spec.init_containers if container.name == NAME), None)


def without_container(pod: Pod) -> Pod:
    if container_of(pod.spec) is None:
        return pod
    others = [container for container in pod.spec.init_containers if container.name != NAME]
    return pod.model_copy(update={"spec": pod.spec.model_copy(update={"init_containers": others})})


def with_container(
    spec: PodSpec, cidr: IPv4Network, installation: Installation, earlier: Container | None
) -> PodSpec:
    """Return `spec`, which has no check, with one as its first init container.

    `earlier` is the check with which the Pod has arrived. We cannot tell whether that is from our own first
    call or from the Pod's author, so its image, variables and mounts are not kept.
    """
    fields = {"command": command(cidr), "env": [_POD_IP], "terminationMessagePolicy": "FallbackToLogsOnError"}
    if earlier is not None:
        given = earlier.model_extra or {}
        fields |= {name: given[name] for name in _ADJUSTABLE if given.get(name)}

    check = init_container(NAME, spec, installation).model_copy(update=fields)
    return spec.model_copy(update={"init_containers": [check, *spec.init_containers]})


def has_other_image(pod: Pod, old: Pod) -> bool:
    """Return whether an update from `old` to `pod` changes the check's image."""
    given = container_of(pod.spec)
    stored = container_of(old.spec)
    return given is not None and stored is not None and given.image != stored.image


def with_image_of(pod: Pod, old: Pod) -> Pod:
    """Return `pod`, which is to replace `old`, with the image that the check has in `old`.

    A webhook for a registry mirror may rewrite images in each update. A refusal would then keep even the
    Pod's finalizers from being removed.
    """
    stored = container_of(old.spec)
    if stored is None or not has_other_image(pod, old):
        return pod

    containers = [
        container.model_copy(update={"image": stored.image}) if container.name == NAME else container
        for container in pod.spec.init_containers
    ]
    return pod.model_copy(update={"spec": pod.spec.model_copy(update={"init_containers": containers})})


def is_displaced(pod: Pod) -> bool:
    """Return whether a mutated Pod has a check that would not hold back all other containers."""
    check = container_of(pod.spec)
    if check is None:
        return False  # during a rollout, the replica that has mutated the Pod may add none yet

    is_sidecar = check.restart_policy == "Always"
    return check is not pod.spec.init_containers[0] or is_sidecar


def command(cidr: IPv4Network) -> list[str]:
    """Return a command that succeeds only if the variable POD_IP is in `cidr`."""
    bounds = zip(cidr.network_address.packed, cidr.broadcast_address.packed, strict=True)
    comparisons = []
    for position, (lowest, highest) in enumerate(bounds, start=1):
        comparisons.append(f'[ "${position}" -ge {lowest} ] && [ "${position}" -le {highest} ]')

    message = (
        f"the Pod's address $POD_IP is outside its Subnet {cidr}, because its node has not called juneau's"
        " CNI plugin (delete the Pod; kubectl juneau audit names the cause)"
    )
    lines = ["IFS=.", "set -- $POD_IP", " && ".join([*comparisons, "exit 0"]), f'echo "{message}"', "exit 1"]
    return ["sh", "-c", "\n".join(lines)]
