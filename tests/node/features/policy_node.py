"""A node without root that enforces NetworkPolicies."""

from contextlib import asynccontextmanager

import yaml

from juneau.control.api import resources as res
from juneau.control.api.conversion.network_policies import policy_of
from juneau.model.netpol.semantics import PolicyPod
from juneau.node.features.network_policies import Peer
from juneau.node.node import Node
from tests.node.node_fakes import entry, view_of
from tests.node.recording_plane import RecordingPlane

VNI = 3
"""Of Subnet s1."""
FROM_DB = "{ingress: [{from: [{podSelector: {matchLabels: {app: db}}}], ports: [{port: 80}]}]}"


def policy(spec=FROM_DB, name="p", namespace="shop"):
    metadata = {"name": name, "namespace": namespace}
    return policy_of(res.NetworkPolicy.model_validate({"metadata": metadata, "spec": yaml.safe_load(spec)}))


def peer(app, host, namespace="shop"):
    return Peer(namespace, app, "s1", PolicyPod(namespace, entry(VNI).cidr[host], {"app": app}, name=app))


@asynccontextmanager
async def node_with(*items, nics=()):
    view, node = view_of(3), Node(RecordingPlane())
    for item in items:
        view.put(item)
    try:
        await node.sync(view, nics)
        yield node
    finally:
        await node.close()
