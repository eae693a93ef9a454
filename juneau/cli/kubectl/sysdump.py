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
    call_in_parallel,
    kubectl_resource_name,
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


def write_sysdump(cluster: Cluster, file: IO[bytes]) -> list[str]:
    """Write the sysdump to `file` as a ZIP archive. Return a message for each entry that could not be
    collected; the archive has these in errors.txt.
    """
    collectors = dict(_archive_entries(cluster))
    contents = call_in_parallel(list(collectors), lambda name: collectors[name]())
    # The audit replaces the client's cache, so it must not run beside the others. It goes through
    # `call_in_parallel` only so that its error becomes a result, like those of the others.
    contents |= call_in_parallel(["audit.json"], lambda _: _audit_as_json(cluster))

    errors = [f"{name}: {content}" for name, content in contents.items() if isinstance(content, ClusterError)]
    contents["errors.txt"] = "\n".join(errors)
    with ZipFile(file, "w", ZIP_DEFLATED) as archive:
        for name, content in contents.items():
            if isinstance(content, str):
                archive.writestr(name, content)
            elif not isinstance(content, ClusterError):
                archive.writestr(name, json.dumps(content, indent=2))
    return errors


def _audit_as_json(cluster: Cluster) -> list[object]:
    _, findings = describe.audit_with_cni(cluster)
    return [finding.to_json() for finding in findings]


def _archive_entries(cluster: Cluster) -> Iterator[tuple[str, Callable[[], object]]]:
    """Yield the name of each file of the archive, with a function that collects its content."""
    yield "versions.txt", lambda: f"kubectl juneau: {__version__}\n{cluster.kubectl('version')}"
    yield "events.json", partial(_read_events, cluster)
    for kind in ALL:
        yield f"objects/{kind.plural}.json", partial(_read_objects, cluster, kind)
    for pod in cluster.all(Pod, SYSTEM):
        yield f"logs/{pod.name}.log", partial(_read_log, cluster, pod)
        has_restarted = any(values_at_path(pod.to_json(), ".status.containerStatuses[*].restartCount"))
        if has_restarted:
            yield f"logs/{pod.name}.previous.log", partial(_read_log, cluster, pod, "--previous")
    for node in {pod.spec.node_name for pod in cluster.system_pods(DAEMON) if pod.spec.node_name}:
        for topic in ("progress", "drops", "denials", "flows", "listeners"):
            yield f"nodes/{node}/{topic}.json", partial(cluster.ask, node, topic)


def _read_objects(cluster: Cluster, kind: type[Resource]) -> list[dict[str, Any]]:
    """Return all objects of a kind as JSON, without the fields that may have passwords."""
    try:
        return list(map(without_secrets, cluster.items(kubectl_resource_name(kind), "--all-namespaces")))
    except NoSuchKind:
        if kind.optional_versions:  # another project's CRD, which need not be installed
            return []
        raise


def without_secrets(item: dict[str, Any]) -> dict[str, Any]:
    """Return a copy of an object's JSON without the fields in which users may have written a password."""
    annotations = item["metadata"].get("annotations", {})
    redacted_annotations = {
        key: value if key.startswith(ANNOTATION) else _LEFT_OUT for key, value in annotations.items()
    }
    metadata = _pick_fields(item["metadata"], _METADATA) | {"annotations": redacted_annotations}
    item = item | {"metadata": metadata}

    spec = item.get("spec", {})
    status = item.get("status", {})
    if item["kind"] == "Pod":  # its variables, arguments and messages are free text
        item["spec"] = _pick_fields(spec, _POD_SPEC) | _pick_in_list(spec, "containers", "name image ports")
        item["status"] = (
            _pick_fields(status, "phase podIP hostIP")
            | _pick_in_list(status, "conditions", "type status reason")
            | _pick_in_list(status, "containerStatuses", "name ready restartCount imageID")
        )
    elif item["kind"] == "ServicePackage":  # its variables, files and defaults are free text
        item["spec"] = spec | _pick_in_list(
            spec, "services", "name offset linkLocalAddress disabledByDefault"
        )
    elif spec.get("virtualServices"):  # a Vpc or Subnet, whose services may have passwords in their settings
        services = {
            name: _redact_settings(name, settings) for name, settings in spec["virtualServices"].items()
        }
        item["spec"] = spec | {"virtualServices": services}
    return item


def _redact_settings(service: str, settings: dict[str, Any]) -> dict[str, Any]:
    """Return a service's settings without the values that may be secret. Booleans are safe."""
    if service in _PLAIN_SETTINGS:  # DNS and NTP, whose settings are only addresses, names and numbers
        return dict(settings)
    return {key: value if isinstance(value, bool) else _LEFT_OUT for key, value in settings.items()}


def _pick_fields(fields: dict[str, Any], names: str) -> dict[str, Any]:
    """Return those of `fields` whose names are in `names`, a text with spaces between the names."""
    return {name: fields[name] for name in names.split() if name in fields}


def _pick_in_list(fields: dict[str, Any], key: str, names: str) -> dict[str, Any]:
    """Return a dict with only the list `fields[key]`, whose items keep only the fields in `names`."""
    return {key: [_pick_fields(item, names) for item in fields.get(key, ())]}


def _read_events(cluster: Cluster) -> list[dict[str, Any]]:
    """Return the Events about juneau's kinds, those of its namespace, and those about Pod sandboxes that
    failed to start. Others are left out, because they may quote the output of probes and hooks.
    """
    return [
        _pick_fields(event, "involvedObject type reason message count lastTimestamp eventTime")
        for event in cluster.items("events", "--all-namespaces")
        if event["involvedObject"].get("apiVersion") == API_VERSION
        or event["metadata"]["namespace"] == SYSTEM
        or event.get("reason") == "FailedCreatePodSandBox"
    ]


def _read_log(cluster: Cluster, pod: Pod, *options: str) -> str:
    text = cluster.kubectl("logs", f"--namespace={SYSTEM}", pod.name, f"--tail={_LOG_LINES}", *options)
    return "".join(f"{line}\n" for line in filter_log_lines(text))


def filter_log_lines(log: str) -> Iterator[str]:
    """Yield the log records of juneau's node daemon, control plane, packet plane, DNS and NTP, and the frames
    and exception types of tracebacks.

    All other lines are left out, because services may log what Pods send. A last line counts them.
    """
    left_out_count = 0
    for line in log.splitlines():
        if _OWN_RECORD.match(line):
            yield line
            continue
        traceback_part = _TRACEBACK.match(line)
        if traceback_part:
            yield traceback_part[0]  # only the matching part, which leaves out an exception's message
        else:
            left_out_count += 1
    if left_out_count:
        yield f"({left_out_count} other lines were left out)"
