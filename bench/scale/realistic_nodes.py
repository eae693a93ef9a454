"""A Node of a cloud provider, as its kubelet reports it: about 11 kB of JSON."""

from __future__ import annotations

from typing import Any, Final

from juneau.control.api.resources import Node

_SINCE: Final = "2026-01-01T00:00:00Z"
_IMAGES: Final = 30
"""A kubelet lists up to 50."""
_CONDITIONS: Final = {
    "MemoryPressure": "KubeletHasSufficientMemory",
    "DiskPressure": "KubeletHasNoDiskPressure",
    "PIDPressure": "KubeletHasSufficientPID",
    "Ready": "KubeletReady",
}
_RESOURCES: Final = {
    "cpu": "16",
    "ephemeral-storage": "104845292Ki",
    "hugepages-1Gi": "0",
    "hugepages-2Mi": "0",
    "memory": "64787968Ki",
    "pods": "110",
}
_LABELS: Final = {
    "beta.kubernetes.io/arch": "amd64",
    "beta.kubernetes.io/instance-type": "standard-16",
    "beta.kubernetes.io/os": "linux",
    "cloud.example/capacity-type": "on-demand",
    "cloud.example/node-pool": "general-purpose",
    "kubernetes.io/arch": "amd64",
    "kubernetes.io/os": "linux",
    "node.kubernetes.io/instance-type": "standard-16",
    "topology.kubernetes.io/region": "europe-1",
    "topology.kubernetes.io/zone": "europe-1a",
}


def manifest(node: Node) -> dict[str, Any]:
    """Return the JSON of `node`, with all that a kubelet and the API server add."""
    body = node.to_json()
    body["spec"] = {"providerID": f"example:///europe-1a/{node.name}"}
    body["status"] |= _status()

    metadata = body["metadata"]
    metadata["labels"] = node.metadata.labels | _LABELS | {"kubernetes.io/hostname": node.name}
    metadata["annotations"] = node.metadata.annotations | {
        "csi.volume.kubernetes.io/nodeid": f'{{"disk.csi.cloud.example":"{node.name}"}}',
        "node.alpha.kubernetes.io/ttl": "0",
        "volumes.kubernetes.io/controller-managed-attach-detach": "true",
    }

    # A watch sends these too, although kubectl hides them.
    owned = {"metadata": {key: metadata[key] for key in ("labels", "annotations")}, "status": body["status"]}
    manager = {"manager": "kubelet", "operation": "Update", "apiVersion": "v1", "time": _SINCE}
    metadata["managedFields"] = [manager | {"fieldsType": "FieldsV1", "fieldsV1": _field_set(owned)}]
    return body


def conditions(heartbeat: str) -> list[dict[str, str]]:
    """Return the conditions of a healthy Node that has reported at the time `heartbeat`."""
    return [
        {
            "type": name,
            "status": str(name == "Ready"),
            "reason": reason,
            "message": f"the kubelet reports the condition {name}",
            "lastHeartbeatTime": heartbeat,
            "lastTransitionTime": _SINCE,
        }
        for name, reason in _CONDITIONS.items()
    ]


def _status() -> dict[str, Any]:
    repositories = [f"registry.example/platform-team/application-{n}" for n in range(_IMAGES)]
    return {
        "capacity": _RESOURCES,
        "allocatable": _RESOURCES,
        "conditions": conditions(_SINCE),
        "daemonEndpoints": {"kubeletEndpoint": {"Port": 10250}},
        "nodeInfo": {
            "architecture": "amd64",
            "bootID": "0b" * 18,
            "containerRuntimeVersion": "containerd://2.1.4",
            "kernelVersion": "6.12.48+deb13-cloud-amd64",
            "kubeletVersion": "v1.34.3",
            "machineID": "1c" * 16,
            "operatingSystem": "linux",
            "osImage": "Debian GNU/Linux 13 (trixie)",
            "systemUUID": "2d" * 18,
        },
        "images": [
            {"names": [f"{name}@sha256:{'3c' * 32}", f"{name}:2.14.1"], "sizeBytes": 123_456_789}
            for name in repositories
        ],
    }


def _field_set(value: Any) -> dict[str, Any]:
    """Return the paths of all fields of `value`, in the format of `managedFields`."""
    if isinstance(value, dict):
        return {f"f:{name}": _field_set(field) for name, field in value.items()}
    if isinstance(value, list):
        return {f'k:{{"type":"{item["type"]}"}}': _field_set(item) for item in value if "type" in item}
    return {}
