"""Manifests as text, one line of arguments each."""

from __future__ import annotations

import json

OURS = "apiVersion: juneau.loutres.me/v1alpha1\n"


def vpc(name: str, spec: str = "{}") -> str:
    return f"{OURS}kind: Vpc\nmetadata: {{name: {name}}}\nspec: {spec}\n"


def subnet(name: str, vpc: str, cidr: str = "10.80.0.0/24", more: str = "") -> str:
    return f"{OURS}kind: Subnet\nmetadata: {{name: {name}}}\nspec: {{vpc: {vpc}, cidr: {cidr}{more}}}\n"


def pod(name: str, subnet: str = "", address: str = "", spec: str = "{}") -> str:
    notes = [f'juneau.loutres.me/subnet: "{subnet}"'] if subnet else []
    notes += [f'juneau.loutres.me/address: "{address}"'] if address else []
    metadata = f"{{name: {name}, annotations: {{{', '.join(notes)}}}}}"
    return f"apiVersion: v1\nkind: Pod\nmetadata: {metadata}\nspec: {spec}\n"


def service(name: str, spec: str = "{ports: [{port: 80}]}", vpc: str = "default") -> str:
    note = f"annotations: {{juneau.loutres.me/vpc: {vpc}}}"
    return f"apiVersion: v1\nkind: Service\nmetadata: {{name: {name}, {note}}}\nspec: {spec}\n"


def endpoint(name: str, vpc: str) -> str:
    spec = f"{{vpc: {vpc}, service: {{namespace: default, name: web}}}}"
    return f"{OURS}kind: VpcEndpoint\nmetadata: {{name: {name}}}\nspec: {spec}\n"


def ours(kind: str, name: str, spec: str) -> str:
    """An object of one of juneau's own kinds."""
    return f"{OURS}kind: {kind}\nmetadata: {{name: {name}}}\nspec: {spec}\n"


def with_ip(name: str, ip: str = "10.96.0.10", owner: str = "default") -> str:
    return service(name, f"{{clusterIP: {ip}, ports: [{{port: 80}}]}}", vpc=owner)


def backends(of: str, ready: str = "true", pod: str = "") -> str:
    labels = f"labels: {{kubernetes.io/service-name: {of}}}"
    target = f", targetRef: {{kind: Pod, namespace: default, name: {pod}}}" if pod else ""
    return (
        f"apiVersion: discovery.k8s.io/v1\nkind: EndpointSlice\naddressType: IPv4\n"
        f"metadata: {{name: {of}-1, {labels}}}\n"
        f"endpoints: [{{addresses: [10.244.0.9], conditions: {{ready: {ready}}}{target}}}]\n"
    )


ROUTING = "{service: {consume: true}}"


def namespace(name, subnet_name):
    labels = f"{{juneau.loutres.me/subnet: {subnet_name}}}" if subnet_name else "{}"
    return f"apiVersion: v1\nkind: Namespace\nmetadata: {{name: {name}, labels: {labels}}}\n"


def plain_service(place, labels="{}"):
    metadata = f"{{name: web, namespace: {place}, labels: {labels}}}"
    spec = "{selector: {app: web}, ports: [{port: 80}]}"
    return f"apiVersion: v1\nkind: Service\nmetadata: {metadata}\nspec: {spec}\n"


def service_package(name: str, *services: dict[str, object], **spec: object) -> str:
    return ours("ServicePackage", name, json.dumps({"namespace": "team", "services": services} | spec))


def worker_namespace(name: str, level: str = "restricted", subnet: str = "") -> str:
    labels = {"pod-security.kubernetes.io/enforce": level}
    if subnet:
        labels["juneau.loutres.me/subnet"] = subnet
    return f"apiVersion: v1\nkind: Namespace\nmetadata: {json.dumps({'name': name, 'labels': labels})}\n"
