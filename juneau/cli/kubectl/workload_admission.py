"""The lines of `audit` about workloads whose next Pods are refused, and about tenancy that is not strict.

A running Pod is not admitted again, so such a workload fails only at its next eviction or rollout. The API
server says what is refused today, in a dry run of each Pod template. It cannot say what strict tenancy would
refuse, so for that, only the webhook's rules are asked. No line is a finding, because each may be what the
operator wants.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any, Final, NamedTuple

from juneau.cli.kubectl.cluster_client import SYSTEM, Cluster, ClusterError, Forbidden, call_in_parallel
from juneau.cli.kubectl.findings_report import UNSEEN, Fact
from juneau.control.api.admission.pods import validate_pod
from juneau.control.api.admission.subnet_key_mistakes import check_new_pod
from juneau.control.api.admission.tenancy import namespace_of
from juneau.control.api.cluster_settings import Installation
from juneau.control.api.graph.object_index import Objects
from juneau.control.api.mutation.namespace_decision import is_revoked
from juneau.control.api.mutation.pod_subnet_and_dns import with_subnet
from juneau.control.api.resources import ANNOTATION, Pod
from juneau.control.store.interface import StoreError
from juneau.control.store.parsing import read
from juneau.control.upgrade_losses import is_strict
from juneau.model.tenant_trust import Tenancy

WORKLOADS: Final = (
    "deployments.apps,statefulsets.apps,daemonsets.apps,replicasets.apps,cronjobs.batch,jobs.batch,"
    "replicationcontrollers"
)
_IF_STRICT: Final = "if strict"
_NOT_STRICT: Final = (
    "tenancy is not strict, so whoever may create a Pod can put it into the cluster network, or into any Vpc"
    " without allowedNamespaces (unless all namespaces are trusted, set the chart's tenancy.strict=true)"
)
_POLICIES_UNKNOWN: Final = (
    "audit cannot know which Pods the admission policies of strict tenancy would refuse, such as those with"
    " an inline NFS volume, because they are not installed (run audit again after the switch)"
)


class _NextPod(NamedTuple):
    manifest: dict[str, Any]
    pod: Pod
    """The same Pod, with the Subnet that the webhook would give it."""


def workload_facts(cluster: Cluster) -> Iterator[Fact]:
    """Yield the report lines. The cluster's objects must have been read."""
    try:
        workloads = {_name(item): item for item in cluster.items(WORKLOADS, "--all-namespaces")}
    except Forbidden as error:
        yield UNSEEN, f"the templates of workloads, and whether tenancy is strict: {error}"
        return
    controller = workloads.get(f"Deployment {SYSTEM}/juneau-controller")
    if controller is None:  # another check reports that
        return

    next_pods = dict(_next_pods(cluster.objects, workloads))
    answers = call_in_parallel(list(next_pods), lambda name: cluster.dry_run(next_pods[name].manifest))
    unanswered = []
    for name, answer in answers.items():
        if isinstance(answer, ClusterError):
            unanswered.append(name)
        elif answer:
            yield "warning", f"new Pods of {name} are refused: {answer}"
    if unanswered:
        first = unanswered[0]
        others = f" and of {len(unanswered) - 1} more" if len(unanswered) > 1 else ""
        yield UNSEEN, f"whether new Pods of {first}{others} are admitted: {answers[first]}"

    if not is_strict(controller):
        yield "note", _NOT_STRICT
        for name, next_pod in next_pods.items():
            for refusal in _refusals_only_if_strict(cluster.objects, next_pod.pod):
                yield _IF_STRICT, f"new Pods of {name} would be refused: {refusal}"
        yield _IF_STRICT, _POLICIES_UNKNOWN


def _name(item: dict[str, Any]) -> str:
    metadata = item["metadata"]
    return f"{item['kind']} {metadata.get('namespace')}/{metadata['name']}"


def _next_pods(objects: Objects, workloads: Mapping[str, dict[str, Any]]) -> Iterator[tuple[str, _NextPod]]:
    """Yield the name and the next Pod of each workload that is meant for a Subnet. The others are left out,
    because each dry run takes a call of kubectl.
    """
    for name, workload in workloads.items():
        if not _creates_pods(workload):
            continue
        manifest = _pod_manifest(workload)
        try:
            metadata = manifest["metadata"] | {"name": workload["metadata"]["name"]}
            written = read(Pod, manifest | {"metadata": metadata})
        except StoreError:  # a template that is no valid Pod must not end the audit
            continue
        namespace = namespace_of(objects, written)
        if is_revoked(objects, namespace):  # the operator has meant that
            continue
        pod = with_subnet(objects, written)
        names_subnet = bool(written.metadata.annotation("subnet")) or any(check_new_pod(written, pod))
        if namespace.is_confined or names_subnet:
            yield name, _NextPod(manifest, pod)


def _creates_pods(workload: dict[str, Any]) -> bool:
    """Return False if the workload has ended, or if its owner has the current template."""
    owners = {owner["kind"] for owner in workload["metadata"].get("ownerReferences", ())}
    conditions = workload.get("status", {}).get("conditions") or ()
    has_ended = any(
        each["type"] in ("Complete", "Failed") and each["status"] == "True" for each in conditions
    )
    return not has_ended and not owners & {"Deployment", "CronJob"}


def _pod_manifest(workload: dict[str, Any]) -> dict[str, Any]:
    """Return a Pod as the workload's controller would create it."""
    spec = workload["spec"]
    if "jobTemplate" in spec:
        spec = spec["jobTemplate"]["spec"]
    template = spec.get("template", {})

    # A running Pod may have the fixed address, which it gives up before the next one needs it.
    annotations = dict(template.get("metadata", {}).get("annotations", {}))
    annotations.pop(f"{ANNOTATION}address", None)
    metadata = {
        "generateName": f"{workload['metadata']['name']}-",
        "namespace": workload["metadata"]["namespace"],
        "labels": template.get("metadata", {}).get("labels", {}),
        "annotations": annotations,
    }

    # The containers of a StatefulSet may mount its claims, which replace volumes of the same name.
    pod_spec = template.get("spec", {})
    volumes = {volume["name"]: volume for volume in pod_spec.get("volumes", ())}
    for claim in spec.get("volumeClaimTemplates", ()):
        name = claim["metadata"]["name"]
        volumes[name] = {"name": name, "persistentVolumeClaim": {"claimName": name}}

    pod_spec = pod_spec | {"volumes": list(volumes.values())}
    return {"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": pod_spec}


def _refusals_only_if_strict(objects: Objects, pod: Pod) -> list[str]:
    def refusals(*, strict: bool) -> list[str]:
        installation = Installation((), tenancy=Tenancy(strict))
        return [refusal.message for refusal in validate_pod(objects, pod, None, installation)]

    today = refusals(strict=False)
    return [refusal for refusal in refusals(strict=True) if refusal not in today]
