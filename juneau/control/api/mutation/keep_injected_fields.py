"""Keeps what juneau has added to a Pod when its manifest is applied again.

The manifest would remove the additions, and Kubernetes allows almost no change of a Pod's spec. The additions
come from the running Pod, because the settings of its Subnet may have changed since it was created. The
author's own changes are kept, so the API server validates them as it would without juneau.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, TypeVar

from pydantic import BaseModel

from juneau.control.api.cluster_settings import Installation
from juneau.control.api.graph.object_index import Objects
from juneau.control.api.mutation import address_check, node_placement, pod_config_files, pod_subnet_and_dns
from juneau.control.api.resources import ANNOTATION, Container, EnvVar, Pod, Subnet

_T = TypeVar("_T")
_M = TypeVar("_M", bound=BaseModel)


def keep_additions(objects: Objects, pod: Pod, old: Pod, installation: Installation) -> Pod:
    """Return `pod`, which is to replace `old`, with juneau's additions to `old`."""
    pod = address_check.with_image_of(pod, old)
    subnet = pod_subnet_and_dns.subnet_of(objects, old)
    if subnet is None:
        return pod  # the Pod is in the cluster network, or its Subnet is gone
    if not pod.metadata.annotation("subnet"):
        pod = pod.with_metadata(annotations=pod.metadata.annotations | {f"{ANNOTATION}subnet": subnet.name})
    pod = address_check.with_recorded_cidr(pod, address_check.recorded_cidr(old))
    if pod.spec != old.spec:  # an unchanged spec still has all additions
        pod = _with_spec_additions(pod, old, subnet, installation)
    # Restore the annotation that lets the cluster autoscaler evict the Pod despite juneau's volumes.
    if pod_config_files.is_safe_to_evict(old):
        pod = pod_config_files.with_volumes_safe_to_evict(pod)
    return pod


def _with_spec_additions(pod: Pod, old: Pod, subnet: Subnet, installation: Installation) -> Pod:
    """Return `pod`, which is to replace `old`, with what juneau has added to the spec of `old`: variables,
    mounts, volumes, init containers, DNS settings and node affinity.
    """
    our_variables = {
        variable
        for service in installation.services
        for variable in pod_subnet_and_dns.service_variables(service, subnet, installation.domain).items()
    }
    old_containers = {c.name: c for c in (*old.spec.init_containers, *old.spec.containers)}

    def is_our_variable(variable: EnvVar) -> bool:
        return pod_subnet_and_dns.is_injected(variable, our_variables)

    def with_our_env_and_mounts(container: Container) -> Container:
        # The API server has not validated the names yet, so two containers may have the same name. With
        # `pop`, only the first of them gets the additions.
        old_container = old_containers.pop(container.name, container)
        env = _with_our_items_kept(container.env, old_container.env, is_our_variable)
        mounts = _with_our_items_kept(
            container.volume_mounts, old_container.volume_mounts, pod_config_files.is_ours
        )
        return _copy_with(container, env=env, volume_mounts=mounts)

    # Put juneau's init containers back at their old positions.
    init_containers = list(map(with_our_env_and_mounts, pod.spec.init_containers))
    our_init_containers = (address_check.container_of(old.spec), pod_config_files.writer_of(old.spec))
    for stored in filter(None, our_init_containers):
        # If the update has this container, keep its version. The admission rules and the API server judge it.
        current = next((c for c in init_containers if c.name == stored.name), stored)
        init_containers = [c for c in init_containers if c is not current]
        init_containers.insert(old.spec.init_containers.index(stored), current)

    spec = _copy_with(
        pod.spec,
        init_containers=init_containers,
        containers=list(map(with_our_env_and_mounts, pod.spec.containers)),
        volumes=_with_our_items_kept(pod.spec.volumes, old.spec.volumes, pod_config_files.is_ours),
        **_restored_dns_fields(pod, old, pod_subnet_and_dns.dns_server(subnet), installation.domain),
    )
    return pod.model_copy(update={"spec": node_placement.with_placement_kept(spec, old.spec)})


def _restored_dns_fields(pod: Pod, old: Pod, server: str, domain: str) -> dict[str, Any]:
    """Return the values of `dns_policy` and `dns_config` for `pod` that restore what juneau has added to
    `old`, or {} if there is nothing to restore. `server` is the Subnet's DNS address, and `domain` is the
    cluster's.

    Nameservers, searches and options are restored separately, because a patch may have reset only some of
    them to what the manifest says. One that the author has changed is not restored.
    """
    new_config = pod.spec.dns_config
    old_config = old.spec.dns_config
    # juneau replaces a ClusterFirst policy by "None", and puts the Subnet's server first.
    was_added = old.spec.dns_policy == "None" and old_config.nameservers[:1] == [server]
    has_author_changed_policy = pod.spec.dns_policy not in ("None", *pod_subnet_and_dns.CLUSTER_FIRST)
    if not was_added or has_author_changed_policy:
        return {}

    # The author has not changed a field if mutating the new Pod would give the value that the old Pod has.
    as_if_mutated = pod_subnet_and_dns.cluster_first_dns_config(pod, server, domain)
    fields = ("nameservers", "searches", "options")
    unchanged = {
        name: getattr(old_config, name)
        for name in fields
        if getattr(as_if_mutated, name) == getattr(old_config, name)
    }
    return {"dns_policy": "None", "dns_config": _copy_with(new_config, **unchanged)}


def _with_our_items_kept(new: list[_T], old: list[_T], is_ours: Callable[[_T], bool]) -> list[_T]:
    """Return `old` if the lists differ only in the items that juneau has added, and otherwise `new`."""
    written_now = [item for item in new if not is_ours(item)]
    written_before = [item for item in old if not is_ours(item)]
    return old if written_now == written_before else new


def _copy_with(model: _M, **fields: Any) -> _M:
    """Return a copy of `model` with these fields. Only those that differ are set, so that the others stay out
    of the JSON.
    """
    return model.model_copy(
        update={key: value for key, value in fields.items() if getattr(model, key) != value}
    )
