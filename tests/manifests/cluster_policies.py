"""Builds ClusterNetworkPolicies for tests."""

from juneau.control.api.conversion.cluster_network_policies import cluster_policy_of
from juneau.control.api.resources import ClusterNetworkPolicy

ALL_PODS, ANYWHERE = {"namespaces": {}}, {"networks": ["0.0.0.0/0"]}
KUBE_DNS = {"pods": {"podSelector": {"matchLabels": {"k8s-app": "kube-dns"}}}}


def app(name):
    return {"pods": {"podSelector": {"matchLabels": {"app": name}}}}


def tcp(port):
    return {"tcp": {"destinationPort": {"number": port}}}


def ingress(action, peer, port=0, **fields):
    return {"action": action, "from": [peer]} | ({"protocols": [tcp(port)]} if port else {}) | fields


def egress(action, peer, port=0, **fields):
    return {"action": action, "to": [peer]} | ({"protocols": [tcp(port)]} if port else {}) | fields


def manifest(*rules, name="policy", version="v1beta1", **spec):
    listed = {"ingress": [r for r in rules if "from" in r], "egress": [r for r in rules if "to" in r]}
    return {
        "apiVersion": f"policy.networking.k8s.io/{version}",
        "kind": "ClusterNetworkPolicy",
        "metadata": {"name": name},
        "spec": {"tier": "Admin", "priority": 10, "subject": ALL_PODS} | listed | spec,
    }


def resource(*rules, **fields):
    return ClusterNetworkPolicy.model_validate(manifest(*rules, **fields))


def converted(*rules, **fields):
    return cluster_policy_of(resource(*rules, **fields))
