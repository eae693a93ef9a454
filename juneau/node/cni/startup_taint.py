"""Opens a Node for Pods while the CNI plugin is installed and the daemon is ready.

Before that, Pods of VPCs would start on the cluster network, so new nodes can register with a taint. With
strict tenancy, Pods of VPCs also wait for the daemon's proof. An uninstall finds the nodes by their label.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Set
from typing import Final

from juneau.control.api.graph.object_index import Objects
from juneau.control.api.resources import Node
from juneau.control.api.resources.core import NODE_ABSENT, NODE_PROOF, NODE_READY, STARTUP_TAINT
from juneau.control.store import paths
from juneau.control.store.api_requests import JSON_PATCH, MERGE, Connection
from juneau.control.store.interface import StoreError
from juneau.node.cni.install import is_in_use
from juneau.node.cni.settings import CniSettings

log = logging.getLogger(__name__)

_POLL_S: Final = 1.0


async def admit_pods(
    connection: Connection,
    name: str,
    settings: CniSettings,
    objects: Objects,
    *,
    is_ready: Callable[[], bool] = lambda: True,
) -> None:
    """Until cancelled, give Node `name` its proof and remove its startup taints, whenever our CNI
    configuration is in use and `is_ready()` holds. Withdraw the proof while the container runtime would start
    Pods without our plugin. `objects` is the informer cache.

    Once is not enough: providers add a node group's taints to running nodes too, and a Node may be registered
    again.
    """
    taint_keys = {STARTUP_TAINT, settings.startup_taint or STARTUP_TAINT}
    while True:
        await asyncio.sleep(_POLL_S)
        node = objects.get(Node, name)
        if node is None:
            continue

        try:
            if not await asyncio.to_thread(is_in_use, settings):
                await _withdraw_proof(connection, node)
            elif not _is_open(node, taint_keys) and is_ready():
                await _write_proof(connection, node)
                await _remove_taints(connection, paths.item(Node, name), taint_keys)
        except StoreError as error:
            log.warning("update the proof and the startup taint of node %s: %s", name, error)


def _is_open(node: Node, taint_keys: Set[str]) -> bool:
    is_tainted = any(taint.key in taint_keys for taint in node.spec.taints)
    return node.has_proof and NODE_ABSENT not in node.metadata.labels and not is_tainted


async def _write_proof(connection: Connection, node: Node) -> None:
    # One patch, because the kubelet would reject a Pod that is bound while the Node has NODE_ABSENT.
    metadata = {
        "labels": {NODE_READY: "true", NODE_ABSENT: None},
        "annotations": {NODE_PROOF: node.expected_proof},
    }
    await connection.request("PATCH", paths.item(Node, node.name), {"metadata": metadata}, content_type=MERGE)


async def _withdraw_proof(connection: Connection, node: Node) -> None:
    if NODE_PROOF not in node.metadata.annotations:
        return

    patch = {"metadata": {"annotations": {NODE_PROOF: None}}}
    await connection.request("PATCH", paths.item(Node, node.name), patch, content_type=MERGE)
    log.warning("the node's proof is withdrawn: juneau's CNI configuration is missing, or is not the first")


async def _remove_taints(connection: Connection, path: str, keys: Set[str]) -> None:
    taints = (await connection.request("GET", path))["spec"].get("taints", [])
    kept = [taint for taint in taints if taint["key"] not in keys]
    if kept != taints:
        changes = [
            {"op": "test", "path": "/spec/taints", "value": taints},
            {"op": "add", "path": "/spec/taints", "value": kept},
        ]
        await connection.request("PATCH", path, changes, content_type=JSON_PATCH)
        log.info("Pods may start here: the startup taint is removed")
