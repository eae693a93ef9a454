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
from juneau.control.api.resources import ANNOTATION, Container, Pod, Subnet

_T = TypeVar("_T")
_M = TypeVar("_M", bound=BaseModel)


def keep_additions(objects: Objects, pod: Pod, old: Pod, installation: Installation) -> Pod:
    """Return `pod`, which is to replace `old`, with juneau's additions to `old`."""
    pod = address_check.with_image_of(pod, old)
    subnet = pod_subnet_and_dns.subnet_of(objects, old)
    if subnet is None:
        return pod
    if not pod.metadata.annotation("subnet"):
        pod = pod.with_metadata(annotations=pod.metadata.annotations | {f"{ANNOTATION}subnet": subnet.name})
    pod = address_check.with_record(pod, address_check.recorded_cidr(old))
    if pod.spec != old.spec:
        pod = _with_spec_additions(pod, old, subnet, installation)
    if pod_config_files.is_safe_to_evict(old):
        pod = pod_config_files.with_volumes_safe_to_evict(pod)
    return pod


def _with_spec_additions(pod: Pod, old: Pod, subnet: Subnet, installation: Installation) -> Pod:
    ours = {
        variable
        for service in installation.services
        for variable in pod_subnet_and_dns.variables(service, subnet, installation.domain).items()
    }
    before = {each.name: each for each in (*old.spec.init_containers, *old.spec.containers)}

    def restored(container: Container) -> Container:
        earlier = before.pop(container.name, container)  # `pop`: duplicate names are not validated yet
        env = _kept(container.env, earlier.env, lambda each: pod_subnet_and_dns.is_injected(each, ours))
        mounts = _kept(container.volume_mounts, earlier.volume_mounts, pod_config_files.is_ours)
        return _with(container, env=env, volume_mounts=mounts)

    first = list(map(restored, pod.spec.init_containers))
    added = (address_check.container_of(old.spec), pod_config_files.writer_of(old.spec))
    for container in filter(None, added):
        # It may have changed, which the admission rules and the API server judge.
        given = next((each for each in first if each.name == container.name), container)
        first = [each for each in first if each is not given]
        first.insert(old.spec.init_containers.index(container), given)
    spec = _with(
        pod.spec,
        init_containers=first,
        containers=list(map(restored, pod.spec.containers)),
        volumes=_kept(pod.spec.volumes, old.spec.volumes, pod_config_files.is_ours),
        **_dns(pod, old, pod_subnet_and_dns.dns_server(subnet), installation.domain),
    )
    return pod.model_copy(update={"spec": node_placement.kept(spec, old.spec)})


def _dns(pod: Pod, old: Pod, server: str, domain: str) -> dict[str, Any]:
    """Return the values of `dns_policy` and `dns_config` for `pod` that restore what juneau has added to
    `old`, or {} if there is nothing to restore. `server` is the Subnet's DNS address, and `domain` is the
    cluster's.

    Nameservers, searches and options are restored separately, because a patch may have reset only some of
    them to what the manifest says. One that the author has changed is not restored.
    """
    given = pod.spec.dns_config
    earlier = old.spec.dns_config
    was_added = old.spec.dns_policy == "None" and earlier.nameservers[:1] == [server]
    if not was_added or pod.spec.dns_policy not in ("None", *pod_subnet_and_dns.CLUSTER_FIRST):
        return {}
    completed = pod_subnet_and_dns.cluster_first(pod, server, domain)
    fields = ("nameservers", "searches", "options")
    same = {
        name: getattr(earlier, name) for name in fields if getattr(completed, name) == getattr(earlier, name)
    }
    return {"dns_policy": "None", "dns_config": _with(given, **same)}


def _kept(new: list[_T], old: list[_T], is_ours: Callable[[_T], bool]) -> list[_T]:
    """Return `old` if the lists differ only in the items that juneau has added, and otherwise `new`."""
    written_now = [each for each in new if not is_ours(each)]
    written_before = [each for each in old if not is_ours(each)]
    return old if written_now == written_before else new


def _with(model: _M, **fields: Any) -> _M:
    """Return a copy of `model` with these fields. Only those that differ are set, so that the others stay out
    of the JSON.
    """
    return model.model_copy(
        update={key: value for key, value in fields.items() if getattr(model, key) != value}
    )
