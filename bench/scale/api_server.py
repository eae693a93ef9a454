"""A Kubernetes API server, loaded with the objects of the simulated cluster."""

from __future__ import annotations

import json
import signal
import ssl
from base64 import b64encode
from collections.abc import Iterator
from contextlib import closing, contextmanager
from http.client import HTTPSConnection
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Final

from bench.model import BenchError
from bench.scale import realistic_nodes
from e2e.control_plane import ControlPlane
from juneau.control.api import resources as res
from juneau.control.api.discovery import crds
from juneau.control.api.graph.object_index import Objects

_TRANSACTION: Final = 64
"""The writes in one request. etcd accepts 128, but only 1.5 MiB, which that many Nodes would fill."""
_ETCD_PREFIXES: Final = {"Node": "minions", "Service": "services/specs"}
"""Where the API server keeps a kind in etcd, if not under its plural."""
_EXISTS: Final = res.Key("Namespace", "default")


@contextmanager
def started(binaries: Path, objects: Objects) -> Iterator[ControlPlane]:
    with TemporaryDirectory(prefix="juneau-scale-") as directory:
        plane = ControlPlane(Path(directory), binaries)
        try:
            plane.start()
            plane.kill("kube-controller-manager")  # it would use CPU time; `load` does its job instead
            _restore(plane, objects)
            plane.kubectl(
                "create", "--validate=false", "-f", "-", text="---\n".join(crds.crd_files().values())
            )
            plane.kubectl("wait", "--for=condition=Established", "--timeout=100s", "crd", "--all")
            yield plane
        finally:
            plane.stop(signal.SIGKILL)


def tls(plane: ControlPlane) -> ssl.SSLContext:
    """Return what an administrator needs to connect to the API server or to etcd."""
    context = ssl.create_default_context(cafile=plane.folder / "ca.crt")
    context.load_cert_chain(plane.folder / "client.crt", plane.folder / "client.key")
    return context


def _restore(plane: ControlPlane, objects: Objects) -> None:
    """Write directly into etcd, as from a backup. Through the API server, it would take many minutes."""
    found = [each for kind in res.ALL for each in objects.all(kind) if each.key != _EXISTS]
    with closing(HTTPSConnection("127.0.0.1", plane.etcd_port, context=tls(plane), timeout=120)) as etcd:
        for first in range(0, len(found), _TRANSACTION):
            writes = [_write(each) for each in found[first : first + _TRANSACTION]]
            etcd.request("POST", "/v3/kv/txn", json.dumps({"success": writes}))
            answer = etcd.getresponse()
            text = answer.read().decode()
            if answer.status != 200:
                raise BenchError(f"write to etcd: {text}")


def _write(resource: res.Resource) -> dict[str, Any]:
    group = res.GROUP if isinstance(resource, res.CustomResource) else ""
    path = (
        "/registry",
        group,
        _ETCD_PREFIXES.get(resource.kind, resource.plural),
        resource.namespace,
        resource.name,
    )
    body = realistic_nodes.manifest(resource) if isinstance(resource, res.Node) else resource.to_json()
    del body["metadata"]["resourceVersion"]
    fields = {"key": "/".join(filter(None, path)), "value": json.dumps(body)}
    return {"requestPut": {name: b64encode(text.encode()).decode() for name, text in fields.items()}}
