"""Pods as a StatefulSet creates them, and as a kubelet reports them."""

from juneau.control.api import generated_names
from juneau.control.api.resources import NetworkInterface, Pod, PodStatus
from tests.manifests.manifest_text import pod


def member(name):
    """Only for the embedded store: Kubernetes would look for the StatefulSet."""
    owner = "{apiVersion: apps/v1, kind: StatefulSet, name: db, uid: '7', controller: true}"
    return pod(name, "a").replace("{name: ", f"{{ownerReferences: [{owner}], name: ")


async def set_running(cluster, name, address="", phase="Running"):
    """Report that the Pod runs with `address`, by default with that of its NetworkInterface."""
    address = address or cluster.get(NetworkInterface, generated_names.interface(name)).status.address
    status = PodStatus(phase=phase, pod_ip=address)
    await cluster.store.update_status(cluster.get(Pod, name).model_copy(update={"status": status}))
    await cluster.settled()
