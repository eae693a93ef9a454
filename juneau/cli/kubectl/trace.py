"""`kubectl juneau trace`: says where a packet would go, and what would stop it.

Only a node can predict the path, because its BPF maps hold the routes and rules that are in effect. But a
node sees only a part of the cluster, so it knows the symptom, such as "no backend", and not the root cause.

A trace therefore has three steps. It checks the two ends and resolves the target's name, as the client would.
It then asks the node at which the packet enters. If that node drops the packet, the objects of the API server
explain why; if the packet passes to other nodes, the VXLAN overlay to them is tested.

A trace must send nothing to a Pod. It must not say "passes" if a part of the path was not traced or not
tested. And it must report only problems that explain this packet, not all problems of the objects.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from ipaddress import AddressValueError, IPv4Address
from typing import Any, Final

from juneau.cli.kubectl import (
    dns_query,
    egress_holders,
    object_checks,
    pod_checks,
    routed_subnet_report,
    router_report,
    system_pod_checks,
    trace_from_outside_vpc,
    virtual_service_checks,
    vxlan_check,
)
from juneau.cli.kubectl.cluster_client import Cluster, ClusterError
from juneau.cli.kubectl.describe import place, table_of
from juneau.cli.kubectl.findings_report import Fact, Finding
from juneau.cli.terminal_output import PARTLY_TRACED
from juneau.control.api.resources import ANNOTATION, Node, Pod, RouteTable, Service, Subnet
from juneau.model.cluster import DEFAULT_VPC
from juneau.node.features.causes import BY_ROUTED_SUBNET, BY_SERVICE

_ADDRESS: Final = re.compile(r"[\d.]+")
_MOST_NODES: Final = 3
_NOT_TRACED: Final = "not traced"


def not_connected(cluster: Cluster, pod: Pod, if_ordinary: Finding) -> list[Finding]:
    """Return why juneau carries no packets of a Pod, or an empty list if it carries them.

    For a Pod of the cluster network that has no other problem, the result is the finding `if_ordinary`.
    """
    found = [] if pod.has_ended else [*pod_checks.outside(cluster, pod), *pod_checks.no_address(cluster, pod)]
    found = found or [*pod_checks.not_started(cluster, pod), *pod_checks.disconnected(cluster, pod)]
    return [if_ordinary] if not found and cluster.vpc_of(pod) == DEFAULT_VPC else found


def cannot_send(cluster: Cluster, pod: Pod) -> list[Finding]:
    """Return the problems that rule out a trace or a DNS query from this Pod, or an empty list.

    The Pod may be in the cluster network or have no address or interface, or its node's daemon may not be
    ready.
    """
    advice = "from there, a VpcEndpoint in Vpc default gives access to a Service of a VPC"
    if pod_checks.may_join(pod):
        advice += f"; to be in a VPC, the Pod or its template needs the annotation {ANNOTATION}subnet"
    cause = f"{pod} is in the cluster network, where juneau resolves no names"
    found = not_connected(cluster, pod, Finding(cause, advice))
    return found or list(system_pod_checks.daemon(cluster, pod.spec.node_name))


class Trace:
    def __init__(self, cluster: Cluster, source: str, node: str = "", router: str = "") -> None:
        """Prepare a trace from `source`, which is a Pod or an external address.

        `node` is the node at which the packets of an external address arrive, and `router` the Pod that
        forwards them instead. Raise ClusterError if one of these does not exist, or is given for a Pod.
        """
        self._cluster = cluster
        self._node = cluster.find(Node, node).name if node else ""
        is_address = _ADDRESS.fullmatch(source) and not cluster.get(Pod, source, cluster.namespace)
        pod = None if is_address else cluster.find(Pod, source)
        if pod and node:
            raise ClusterError(f"--node is only for an external address, and {pod} is in the cluster")
        if router and (pod or node):
            raise ClusterError("--router needs an address in --from, and no --node")
        self._router = cluster.find(Pod, router) if router else None
        self._sender = pod
        self._address = pod.status.pod_ip if pod else source
        self._vpc = cluster.vpc_of(pod) if pod else DEFAULT_VPC
        self._namespace = pod.namespace if pod else cluster.namespace
        sender = f"{pod}, {place(cluster, pod)}" if pod else f"{source}, an external client"
        self.facts: list[Fact] = [("from", sender)]

    def to(self, target: str) -> list[Finding]:
        """Trace a packet to `target`, add its path to `self.facts`, and return the problems that stop it.

        `target` is a Pod, a DNS name or an address, optionally followed by `:PORT` or `:PORT/udp`.
        """
        host, _, port = target.partition(":")
        pod = self._pod(host)
        self.facts.append(("to", f"{pod}, {place(self._cluster, pod)}" if pod else target))
        if router := self._router or self._router_towards(pod):
            return self._through_router(router, host, port, pod)
        if self._sender is None or self._vpc == DEFAULT_VPC:
            return self._from_host_network(host, port, pod)
        found = self._from_vpc(self._sender, host, port, pod)
        subnet = self._cluster.get(Subnet, self._sender.subnet)
        if subnet:
            self.facts += [("note", each.cause) for each in virtual_service_checks.settings(subnet)]
            if found:
                return virtual_service_checks.stopped(subnet, host) or found
        return found

    def _router_towards(self, pod: Pod | None) -> Pod | Finding | None:
        """Return the router through which the target Pod reaches an external client, or why that fails.
        Return None if the trace concerns no router.
        """
        if pod is None or self._sender or self._node:
            return None
        table = self._route_table(pod)
        if table is None:
            return None
        try:
            address = IPv4Address(self._address)
        except AddressValueError as error:
            raise ClusterError(f"not an address: {error}") from None
        return router_report.router_for(self._cluster, table, address)

    def _route_table(self, pod: Pod) -> RouteTable | None:
        subnet = self._cluster.get(Subnet, pod.subnet)
        return table_of(self._cluster, subnet) if subnet else None

    def _through_router(self, router: Pod | Finding, host: str, port: str, pod: Pod | None) -> list[Finding]:
        if isinstance(router, Finding):
            return self._untraced([router])
        self._vpc = self._cluster.vpc_of(router)
        if self._vpc == DEFAULT_VPC:
            return self._untraced([Finding(f"{router} is in the cluster network, which has no routers")])
        self.facts.append(("enters at", f"the router {router}, {place(self._cluster, router)}"))
        return self._from_vpc(router, host, port, pod, forwarded_from=self._address)

    def _from_vpc(self, source: Pod, host: str, port: str, pod: Pod | None, **query: str) -> list[Finding]:
        cluster = self._cluster
        self._node = source.spec.node_name
        found = cannot_send(cluster, source)
        if not found and pod is not None:
            found = self._cannot_receive(pod)
        if found:
            return self._untraced(found)
        if pod is not None:
            host = pod.status.pod_ip
        elif not _ADDRESS.fullmatch(host):
            found = list(pod_checks.other_server(cluster, source))
            if found:
                self.facts.append(("result", "not traced: give the address instead of the name"))
                return found
            answer = dns_query.resolve(cluster, source, host)
            host = answer.address
            if not host:
                self.facts.append(("result", "the name has no address"))
                return dns_query.why_not(cluster, source, answer)
            self.facts.append(("dns", f"{answer.name} is {host}"))
        if pod:
            query["vpc"] = cluster.vpc_of(pod)
        return self._ask(f"{source.namespace}/{source.name}", host, port, **query)

    def _from_host_network(self, host: str, port: str, pod: Pod | None) -> list[Finding]:
        cluster = self._cluster
        source = self._sender
        service = None
        if source and (source.has_ended or not source.status.pod_ip):
            return self._untraced(self._misplaced() or list(pod_checks.not_started(cluster, source)))
        if pod is not None:
            if not routed_subnet_report.is_in_routed_cidr(cluster, pod):
                return self._untraced(self._misplaced() or [self._no_route(pod)])
            found = self._cannot_receive(pod)
            if found:
                return self._untraced(found)
            host = pod.status.pod_ip
        if not _ADDRESS.fullmatch(host):
            service, host, port = self._resolve_service(host, port)
            if service is None:
                cause = f"no Pod or Service has the name {host}, and other names are resolved only in a Vpc"
                return self._untraced(self._misplaced() or [Finding(cause, "give the address")])
        self._node = self._node or self._entry_node(host, service)
        self.facts.append(("enters at", f"node {self._node}"))
        found = list(system_pod_checks.daemon(cluster, self._node))
        if found:
            return self._untraced(found)
        return self._ask(self._address, host, port)

    def _resolve_service(self, host: str, port: str) -> tuple[Service | None, str, str]:
        """Return the Service that `host` names for a client outside all Vpcs, and the address and port that
        the client dials. Without such a Service, `host` and `port` are unchanged.
        """
        cluster = self._cluster
        hostname = ""
        service = trace_from_outside_vpc.find_service(cluster, host, self._namespace)
        if service is None and self._sender:
            hostname, service = trace_from_outside_vpc.find_hostname(cluster, host, self._namespace)
        if service is None:
            return None, host, port

        others: list[str] = []
        if self._sender:
            host, *others = trace_from_outside_vpc.from_pod(cluster, service, hostname)
        else:
            host, port = trace_from_outside_vpc.from_outside(cluster, service, port, self._node)
        self.facts.append(("address", f"{service} is at {host}:{port}".rstrip(":")))
        if others:
            self.facts.append((_NOT_TRACED, f"the name's other addresses, such as {others[0]}"))
        return service, host, port

    def _entry_node(self, address: str, service: Service | None) -> str:
        """Return the name of the node that DNATs a packet sent to `address` from outside all Vpcs. That is
        the node with this address, or else the node of the sending Pod.

        For an external client, a node is then assumed, preferably one with a ready backend of `service`. If
        the cluster has other nodes, the report says that they were not traced.
        """
        cluster = self._cluster
        source = self._sender
        node = trace_from_outside_vpc.node_with(cluster, address) or (source.spec.node_name if source else "")
        if node:
            return node
        if len(cluster.all(Node)) > 1:
            self.facts.append((_NOT_TRACED, "arrival at other nodes (--node chooses one)"))
        return trace_from_outside_vpc.default_node(
            cluster, service or trace_from_outside_vpc.balanced_at(cluster, address)
        )

    def _misplaced(self) -> list[Finding]:
        """Return why the sending Pod is in the cluster network, if it seems to be meant for a Subnet."""
        source = self._sender
        return list(pod_checks.outside(self._cluster, source)) if source and not source.has_ended else []

    def _untraced(self, found: list[Finding]) -> list[Finding]:
        self.facts.append(("result", "not traced"))
        return found

    def _pod(self, host: str) -> Pod | None:
        """Return the Pod that `host` names, or None if `host` is an address or a name to resolve."""
        if "/" in host:
            return self._cluster.find(Pod, host)
        place = host, self._namespace
        return None if self._cluster.get(Service, *place) else self._cluster.get(Pod, *place)

    def _cannot_receive(self, pod: Pod) -> list[Finding]:
        """Return why a Pod cannot receive packets from a VPC, for example because it is in the cluster
        network.
        """
        cause = f"{pod} is in the cluster network, to which a Vpc has no route"
        return not_connected(self._cluster, pod, Finding(cause, BY_SERVICE))

    def _no_route(self, pod: Pod) -> Finding:
        """Return the finding for a trace from a client outside all Vpcs straight to `pod`: the cluster
        network has no route to the Pod's Vpc or, if the Pod is in the cluster network too, juneau does not
        carry the packet.
        """
        vpc = self._cluster.vpc_of(pod)
        if vpc == DEFAULT_VPC:
            return Finding(f"neither the client nor {pod} is in a Vpc, so juneau does not carry this packet")
        cause = f"{pod} is in Vpc {vpc}, to which the cluster network has no route"
        if self._sender:
            return Finding(cause, f"{BY_SERVICE}; or {BY_ROUTED_SUBNET}")

        advice = "put it behind a NodePort or LoadBalancer Service"
        table = None if self._node else self._route_table(pod)  # --node says that no router is meant
        if table and any(route.via.type == "router" for route in table.spec.routes):
            cause += f", and {table} does not route {self._address} to a router"
            advice = (
                "if the client is behind a router, as a VPN's tunnel address is, add such a route; "
                "otherwise the Pod needs a NodePort or LoadBalancer Service"
            )
        return Finding(cause, advice)

    def _ask(self, source: str, host: str, port: str, **query: str) -> list[Finding]:
        traced = self._cluster.ask(
            self._node, "trace", source=source, target=f"{host}:{port}".rstrip(":"), **query
        )
        self.facts += [("through", step) for step in traced["path"]]
        self.facts.append(("note", traced.get("note", "")))
        if traced["cause"]:
            if not port:
                return self._explain(traced, host)
            with_protocol = port if "/" in port else f"{port}/tcp"
            return self._explain(traced, f"{host}:{with_protocol}")
        found = self._disconnected(traced)
        if found:
            self.facts.append(("result", "may be sent to a Pod without an interface"))
            return found
        return self._not_dropped(traced, has_port=bool(port))

    def _disconnected(self, traced: dict[str, Any]) -> list[Finding]:
        """Return a finding for each Pod that may receive the packet but has lost its interface.

        The sender's node cannot know this about the Pods of other nodes.
        """
        pods = (self._cluster.get(Pod, name, namespace) for namespace, name in traced.get("receivers", ()))
        return [found for pod in pods if pod for found in pod_checks.disconnected(self._cluster, pod)]

    def _not_dropped(self, traced: dict[str, Any], *, has_port: bool) -> list[Finding]:
        egress_address = traced.get("egress_address")
        holders = egress_holders.find(self._cluster, [egress_address] if egress_address else [])
        self.facts += holders.facts

        other_nodes = [node for node in (*traced.get("nodes", ()), *holders.nodes) if node != self._node]
        found = holders.findings or list(self._between_nodes(other_nodes))

        parts = traced.get("not_traced", ["any part outside juneau: the node's daemon is too old to list it"])
        self.facts += [(_NOT_TRACED, part) for part in parts]
        is_partial = any(label in (_NOT_TRACED, "not tested") for label, _ in self.facts)
        if found:
            result = "leaves the sender's node"
        elif is_partial:
            result = PARTLY_TRACED
        elif has_port:
            result = (
                "passes; if the connection still fails, check that a process listens on the target's port"
            )
        else:
            result = "passes"
        self.facts.append(("result", result))
        return found

    def _explain(self, traced: dict[str, Any], target: str) -> list[Finding]:
        result = "reaches another target" if traced["result"] == "passes" else traced["result"]
        self.facts.append(("result", result))
        self.facts.append(("counter", traced["counter"] if result == "dropped" else ""))
        deeper = self._misplaced() if result == "not carried by juneau" else []
        deeper = deeper or object_checks.root_causes(self._cluster, self._vpc, self._node, traced, target)
        if deeper:
            self.facts.append(("because", traced["cause"]))
        addresses = target.partition(":")[0], self._address
        return deeper or [object_checks.of_node(self._cluster, traced, addresses)]

    def _between_nodes(self, nodes: Sequence[str]) -> Iterator[Finding]:
        cluster = self._cluster
        here = self._node
        for node in nodes[:_MOST_NODES]:
            try:
                if list(system_pod_checks.daemon(cluster, node)):  # only the test needs it, not the overlay
                    raise ClusterError("juneau's daemon there is not ready")
                found = list(vxlan_check.check(cluster, here, node))
            except ClusterError as error:
                self.facts.append(("not tested", f"the overlay to {node}: {error}"))
            else:
                self.facts.append(("through", "" if found else f"the overlay from {here} to {node}"))
                yield from found
        rest = nodes[_MOST_NODES:]
        if rest:
            self.facts.append(("not tested", f"the overlay to {', '.join(rest)}"))
