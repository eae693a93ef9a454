"""`kubectl juneau trace`: the sender's node predicts the path, and the plugin adds cluster-wide causes."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from typing import Any, Final

from juneau.cli.kubectl import checks, dns_query, pod_checks, system_pod_checks, vxlan_check
from juneau.cli.kubectl.cluster_client import Cluster, ClusterError
from juneau.cli.kubectl.describe import place
from juneau.cli.kubectl.findings_report import Fact, Finding
from juneau.cli.kubectl.pod_readiness import has_ended
from juneau.control.api.resources import ANNOTATION, Pod, Service
from juneau.model.cluster import DEFAULT_VPC
from juneau.node.features.causes import BY_SERVICE

_ADDRESS: Final = re.compile(r"[\d.]+")
_MOST_TUNNELS: Final = 3


def not_connected(cluster: Cluster, pod: Pod, if_ordinary: Finding) -> list[Finding]:
    """Return why juneau carries no packets of a Pod. `if_ordinary`: for a healthy ordinary Pod."""
    found = (
        [] if has_ended(pod) else [*pod_checks.outside(cluster, pod), *pod_checks.no_address(cluster, pod)]
    )
    found = found or list(pod_checks.not_started(cluster, pod))
    return [if_ordinary] if not found and cluster.vpc_of(pod) == DEFAULT_VPC else found


def cannot_send(cluster: Cluster, pod: Pod) -> list[Finding]:
    """Return why the node of a Pod cannot say what happens to its packets."""
    advice = "from there, a VpcEndpoint in Vpc default gives access to a Service of a VPC"
    if pod_checks.may_join(pod):
        advice += f"; to be in a VPC, the Pod or its template needs the annotation {ANNOTATION}subnet"
    cause = f"{pod} is in the cluster network, where juneau can trace neither packets nor names"
    found = not_connected(cluster, pod, Finding(cause, advice))
    return found or list(system_pod_checks.daemon(cluster, pod.spec.node_name))


class Trace:
    def __init__(self, cluster: Cluster, source: Pod) -> None:
        self._cluster, self._source = cluster, source
        self.facts: list[Fact] = [("from", f"{source}, {place(cluster, source)}")]

    def to(self, target: str) -> list[Finding]:
        """Add the path to `facts`, and return what stops the packet."""
        cluster, source = self._cluster, self._source
        host, colon, port = target.partition(":")
        pod = self._pod(host)
        self.facts.append(("to", f"{pod}, {place(cluster, pod)}" if pod else target))
        if found := cannot_send(cluster, source) or (self._cannot_receive(pod) if pod else []):
            self.facts.append(("result", "not traced"))
            return found
        if pod is not None:
            host = pod.status.pod_ip
        elif not _ADDRESS.fullmatch(host):
            if found := list(pod_checks.other_server(cluster, source)):
                self.facts.append(("result", "not traced: give the address instead of the name"))
                return found
            answer = dns_query.resolve(cluster, source, host)
            if not (host := answer.address):
                self.facts.append(("result", "the name has no address"))
                return dns_query.why_not(cluster, source, answer)
            self.facts.append(("dns", f"{answer.name} is {host}"))
        query = {"source": f"{source.namespace}/{source.name}", "target": host + colon + port}
        query |= {"vpc": cluster.vpc_of(pod)} if pod else {}
        traced = cluster.ask(source.spec.node_name, "trace", **query)
        return self._explain(traced, f"{host}:{port}{'' if '/' in port else '/tcp'}" if port else host)

    def _pod(self, host: str) -> Pod | None:
        """Return the Pod that the user means; None: it is an address, or a name for DNS."""
        if "/" in host:
            return self._cluster.find(Pod, host)
        place = host, self._source.namespace
        return None if self._cluster.get(Service, *place) else self._cluster.get(Pod, *place)

    def _cannot_receive(self, pod: Pod) -> list[Finding]:
        """A VPC has no route to an ordinary Pod."""
        cause = f"{pod} is in the cluster network, to which a Vpc has no route"
        return not_connected(self._cluster, pod, Finding(cause, BY_SERVICE))

    def _explain(self, traced: dict[str, Any], target: str) -> list[Finding]:
        self.facts += [("through", step) for step in traced["path"]]
        self.facts.append(("note", traced.get("note", "")))
        if not traced["cause"]:
            found = list(self._between_nodes(traced.get("nodes", ())))
            hint = "; if the connection still fails, check that a process listens on the target's port"
            self.facts.append(
                ("result", "leaves the sender's node" if found else "passes" + hint * (":" in target))
            )
            return found
        result = "reaches another target" if traced["result"] == "passes" else traced["result"]
        self.facts.append(("result", result))
        self.facts.append(("counter", traced["counter"] if result == "dropped" else ""))
        if deeper := checks.root_causes(self._cluster, self._source, traced, target):
            self.facts.append(("because", traced["cause"]))
        addresses = target.partition(":")[0], self._source.status.pod_ip
        return deeper or [checks.of_node(self._cluster, traced, addresses)]

    def _between_nodes(self, nodes: Sequence[str]) -> Iterator[Finding]:
        cluster, here = self._cluster, self._source.spec.node_name
        for node in nodes[:_MOST_TUNNELS]:
            try:
                if list(
                    system_pod_checks.daemon(cluster, node)
                ):  # the tunnel works without it, but not the test
                    raise ClusterError("juneau's daemon there is not ready")
                found = list(vxlan_check.check(cluster, here, node))
            except ClusterError as error:
                self.facts.append(("not tested", f"the tunnel to {node}: {error}"))
            else:
                self.facts.append(("through", "" if found else f"the tunnel from {here} to {node}"))
                yield from found
        if rest := nodes[_MOST_TUNNELS:]:
            self.facts.append(("not tested", f"the tunnels to {', '.join(rest)}"))
