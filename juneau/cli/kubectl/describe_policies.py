"""What `kubectl juneau describe` says about NetworkPolicies."""

from __future__ import annotations

from collections.abc import Iterator

from juneau.cli.kubectl.cluster_client import Cluster
from juneau.cli.kubectl.findings_report import Fact
from juneau.cli.kubectl.pod_status_summary import has_ended
from juneau.control.api.conversion.network_policies import policy_of, shortfalls
from juneau.control.api.resources import NetworkPolicy, Pod
from juneau.model.cluster import DEFAULT_SUBNET
from juneau.model.interruptible_work import finish
from juneau.model.netpol.semantics import Direction


def of_pod(cluster: Cluster, pod: Pod) -> Iterator[Fact]:
    if pod.subnet == DEFAULT_SUBNET:
        return
    policies = map(policy_of, cluster.all(NetworkPolicy, pod.namespace))
    selecting = [each for each in policies if each.selector.matches(pod.metadata.labels)]
    for direction in Direction:
        if names := sorted(each.name for each in selecting if direction in each.directions):
            yield direction.value, f"isolated by NetworkPolicy {', '.join(names)}"


def of_policy(cluster: Cluster, given: NetworkPolicy) -> Iterator[Fact]:
    policy = policy_of(given)
    for direction in (each for each in Direction if each in policy.directions):
        rules = finish(policy.body.rules(direction))
        yield direction.value, "isolates, with exceptions" if rules else "isolates, and allows nothing"
    pods = [pod for pod in cluster.all(Pod, given.namespace) if policy.selector.matches(pod.metadata.labels)]
    running = [pod for pod in pods if not has_ended(pod)]
    for pod in running:
        is_ours = pod.subnet != DEFAULT_SUBNET
        where = (
            f"in Subnet {pod.subnet}"
            if is_ours
            else "in the cluster network, where its CNI plugin enforces it"
        )
        yield "selects", f"{pod}, {where}"
    if not running:
        yield "selects", "no Pod"
    for text in shortfalls(given):
        yield "note", text
