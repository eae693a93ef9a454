"""Manifests of applications as text."""

from __future__ import annotations

import json

_VERSIONS = {"Deployment": "apps/v1", "StatefulSet": "apps/v1", "Job": "batch/v1"}


def manifest(kind: str, name: str, **fields: object) -> str:
    head = {"apiVersion": _VERSIONS.get(kind, "v1"), "kind": kind, "metadata": {"name": name}}
    return f"---\n{json.dumps(head | fields)}\n"


def pod_spec(script: str = "sleep infinity", spec: dict | None = None, **container: object) -> dict:
    return {"containers": [{"name": "main", "command": ["sh", "-c", script], **container}], **(spec or {})}


def workload(kind: str, name: str, pod: dict | None = None, subnet: str = "", **spec: object) -> str:
    notes = {"juneau.loutres.me/subnet": subnet} if subnet else {}
    template = {"metadata": {"labels": {"app": name}, "annotations": notes}, "spec": pod or pod_spec()}
    selector = {} if kind == "Job" else {"selector": {"matchLabels": {"app": name}}}
    return manifest(kind, name, spec={"template": template, **selector, **spec})
