"""`kubectl juneau sysdump`: one archive for a bug report.

Passwords can be wherever users write free text. So it takes only fields that are known to have none.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterator
from functools import partial
from typing import IO, Any, Final
from zipfile import ZIP_DEFLATED, ZipFile

from juneau import __version__
from juneau.cli.kubectl import describe
from juneau.cli.kubectl.cluster_client import (
    DAEMON,
    SYSTEM,
    Cluster,
    ClusterError,
    NoSuchKind,
    for_each,
    full_name,
)
from juneau.control.api.discovery.table_row_formatter import values_at_path
from juneau.control.api.resources import ALL, ANNOTATION, API_VERSION, Pod, Resource

_LEFT_OUT: Final = "<left out>"
_METADATA: Final = (
    "name namespace uid generation resourceVersion creationTimestamp deletionTimestamp labels finalizers"
    " ownerReferences"
)
_POD_SPEC: Final = "nodeName hostNetwork hostname subdomain dnsPolicy dnsConfig"
_PLAIN_SETTINGS: Final = ("dns", "ntp")
"""Services whose settings are only addresses, names and numbers."""
_LOG_LINES: Final = 5000
_OWN_RECORD: Final = re.compile(
    r"[\d-]+ [\d:,]+ [A-Z]+ juneau\.(node|control|packetplane|services\.(dns|ntp))\b"
)
_TRACEBACK: Final = re.compile(
    r'Traceback .*:$|  File ".*", line \d+, in \S+$|[\w.]+(Error|Exception)(?=:|$)'
)


def write(cluster: Cluster, file: IO[bytes]) -> list[str]:
    """Write the sysdump to `file` as a ZIP archive. Return a message for each entry that could not be
    collected; the archive has these in errors.txt.
    """
    sources = dict(_sources(cluster))
    found = for_each(list(sources), lambda name: sources[name]())
    found |= for_each(["audit.json"], lambda _: _audit(cluster))
    errors = [f"{name}: {each}" for name, each in found.items() if isinstance(each, ClusterError)]
    with ZipFile(file, "w", ZIP_DEFLATED) as archive:
        for name, each in (found | {"errors.txt": "\n".join(errors)}).items():
            if not isinstance(each, ClusterError):
                archive.writestr(name, each if isinstance(each, str) else json.dumps(each, indent=2))
    return errors


def _audit(cluster: Cluster) -> list[object]:
    _, findings = describe.audit_with_cni(cluster)
    return [each.to_json() for each in findings]


def _sources(cluster: Cluster) -> Iterator[tuple[str, Callable[[], object]]]:
    yield "versions.txt", lambda: f"kubectl juneau: {__version__}\n{cluster.kubectl('version')}"
    yield "events.json", partial(_events, cluster)
    for kind in ALL:
        yield f"objects/{kind.plural}.json", partial(_objects, cluster, kind)
    for pod in cluster.all(Pod, SYSTEM):
        yield f"logs/{pod.name}.log", partial(_log, cluster, pod)
        if any(values_at_path(pod.to_json(), ".status.containerStatuses[*].restartCount")):
            yield f"logs/{pod.name}.previous.log", partial(_log, cluster, pod, "--previous")
    for node in {pod.spec.node_name for pod in cluster.own_pods(DAEMON)} - {""}:
        for what in ("progress", "drops", "denials", "flows", "listeners"):
            yield f"nodes/{node}/{what}.json", partial(cluster.ask, node, what)


def _objects(cluster: Cluster, kind: type[Resource]) -> list[dict[str, Any]]:
    try:
        return list(map(without_secrets, cluster.items(full_name(kind), "--all-namespaces")))
    except NoSuchKind:
        if kind.optional_versions:
            return []
        raise


def without_secrets(item: dict[str, Any]) -> dict[str, Any]:
    annotations = item["metadata"].get("annotations", {})
    kept = {key: value if key.startswith(ANNOTATION) else _LEFT_OUT for key, value in annotations.items()}
    item = item | {"metadata": _only(item["metadata"], _METADATA) | {"annotations": kept}}
    spec = item.get("spec", {})
    status = item.get("status", {})
    if item["kind"] == "Pod":
        item["spec"] = _only(spec, _POD_SPEC) | _each(spec, "containers", "name image ports")
        item["status"] = _only(status, "phase podIP hostIP") | _each(
            status, "conditions", "type status reason"
        )
        item["status"] |= _each(status, "containerStatuses", "name ready restartCount imageID")
    elif spec.get("virtualServices"):
        services = spec["virtualServices"]
        item["spec"] = spec | {"virtualServices": {name: _settings(name, s) for name, s in services.items()}}
    return item


def _settings(service: str, settings: dict[str, Any]) -> dict[str, Any]:
    is_plain = service in _PLAIN_SETTINGS
    return {key: each if is_plain or isinstance(each, bool) else _LEFT_OUT for key, each in settings.items()}


def _only(fields: dict[str, Any], names: str) -> dict[str, Any]:
    return {name: fields[name] for name in names.split() if name in fields}


def _each(fields: dict[str, Any], key: str, names: str) -> dict[str, Any]:
    return {key: [_only(each, names) for each in fields.get(key, ())]}


def _events(cluster: Cluster) -> list[dict[str, Any]]:
    """Return the Events about juneau's kinds, those of its namespace, and those about Pod sandboxes that
    failed to start. Others are left out, because they may quote the output of probes and hooks.
    """
    return [
        _only(event, "involvedObject type reason message count lastTimestamp eventTime")
        for event in cluster.items("events", "--all-namespaces")
        if event["involvedObject"].get("apiVersion") == API_VERSION
        or event["metadata"]["namespace"] == SYSTEM
        or event.get("reason") == "FailedCreatePodSandBox"
    ]


def _log(cluster: Cluster, pod: Pod, *options: str) -> str:
    text = cluster.kubectl("logs", f"--namespace={SYSTEM}", pod.name, f"--tail={_LOG_LINES}", *options)
    return "".join(f"{line}\n" for line in own_lines(text))


def own_lines(log: str) -> Iterator[str]:
    """Yield the log records of juneau's node daemon, control plane, packet plane, DNS and NTP, and the frames
    and exception types of tracebacks.

    All other lines are left out, because services may log what Pods send. A last line counts them.
    """
    others = 0
    for line in log.splitlines():
        if _OWN_RECORD.match(line):
            yield line
            continue
        found = _TRACEBACK.match(line)
        if found:
            yield found[0]
        else:
            others += 1
    if others:
        yield f"({others} other lines were left out)"
