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
from juneau.cli.kubectl.describe import pod_location, route_table_of
from juneau.cli.kubectl.findings_report import Fact, Finding
from juneau.cli.terminal_output import PARTLY_TRACED
from juneau.control.api.resources import ANNOTATION, Node, Pod, RouteTable, Service, Subnet
from juneau.model.cluster import DEFAULT_VPC
from juneau.node.features.causes import BY_ROUTED_SUBNET, BY_SERVICE

_ADDRESS: Final = re.compile(r"[\d.]+")
_MAX_TESTED_NODES: Final = 3
_NOT_TRACED: Final = "not traced"


def check_connected(cluster: Cluster, pod: Pod, if_ordinary: Finding) -> list[Finding]:
    """Return why juneau carries no packets of a Pod, or an empty list if it carries them.

    For a Pod of the cluster network that has no other problem, the result is the finding `if_ordinary`.
    """
    findings: list[Finding] = []
    # Later checks run only if the earlier ones find nothing, so that the first cause is reported alone.
    if not pod.has_ended:
        findings = [*pod_checks.check_outside_subnet(cluster, pod), *pod_checks.check_address(cluster, pod)]
    if not findings:
        findings = [*pod_checks.check_started(cluster, pod), *pod_checks.check_interface(cluster, pod)]
    if not findings and cluster.vpc_of(pod) == DEFAULT_VPC:
        findings = [if_ordinary]
    return findings


def check_can_send(cluster: Cluster, pod: Pod) -> list[Finding]:
    """Return the problems that rule out a trace or a DNS query from this Pod, or an empty list.

    The Pod may be in the cluster network or have no address or interface, or its node's daemon may not be
    ready.
    """
    advice = "from there, a VpcEndpoint in Vpc default gives access to a Service of a VPC"
    if pod_checks.may_join_subnet(pod):
        advice += f"; to be in a VPC, the Pod or its template needs the annotation {ANNOTATION}subnet"
    cause = f"{pod} is in the cluster network, where juneau resolves no names"
    findings = check_connected(cluster, pod, if_ordinary=Finding(cause, advice))
    return findings or list(system_pod_checks.check_daemon(cluster, pod.spec.node_name))


class Trace:
    def __init__(self, cluster: Cluster, source: str, node: str = "", router: str = "") -> None:
        """Prepare a trace from `source`, which is a Pod or an external address.

        `node` is the node at which the packets of an external address arrive, and `router` the Pod that
        forwards them instead. Raise ClusterError if one of these does not exist, or is given for a Pod.
        """
        self._cluster = cluster
        self._node = cluster.find(Node, node).name if node else ""

        # A Pod's name may look like an address.
        is_address = _ADDRESS.fullmatch(source) and not cluster.get(Pod, source, cluster.namespace)
        pod = None if is_address else cluster.find(Pod, source)
        if pod and node:
            raise ClusterError(f"--node is only for an external address, and {pod} is in the cluster")
        if router and (pod or node):
            raise ClusterError("--router needs an address in --from, and no --node")

        self._router = cluster.find(Pod, router) if router else None
        self._sender = pod
        self._source_address = pod.status.pod_ip if pod else source
        self._vpc = cluster.vpc_of(pod) if pod else DEFAULT_VPC
        self._namespace = pod.namespace if pod else cluster.namespace
        sender = f"{pod}, {pod_location(cluster, pod)}" if pod else f"{source}, an external client"
        self.facts: list[Fact] = [("from", sender)]

    def to(self, target: str) -> list[Finding]:
        """Trace a packet to `target`, add its path to `self.facts`, and return the problems that stop it.

        `target` is a Pod, a DNS name or an address, optionally followed by `:PORT` or `:PORT/udp`.
        """
        host, _, port = target.partition(":")
        target_pod = self._find_target_pod(host)
        destination = f"{target_pod}, {pod_location(self._cluster, target_pod)}" if target_pod else target
        self.facts.append(("to", destination))

        if router := self._router or self._find_return_router(target_pod):
            return self._trace_through_router(router, host, port, target_pod)
        if self._sender is None or self._vpc == DEFAULT_VPC:
            return self._trace_from_host_network(host, port, target_pod)

        findings = self._trace_from_vpc(self._sender, host, port, target_pod)

        # The node knows nothing of a virtual service that does not run, but the Subnet's status does.
        subnet = self._cluster.get(Subnet, self._sender.subnet)
        if subnet:
            self.facts += [
                ("note", finding.cause) for finding in virtual_service_checks.check_settings(subnet)
            ]
            if findings:
                return virtual_service_checks.check_target_is_running(subnet, host) or findings
        return findings

    def _find_return_router(self, target_pod: Pod | None) -> Pod | Finding | None:
        """Return the router through which the target Pod reaches an external client, or why that fails.
        Return None if the trace concerns no router.
        """
        if target_pod is None or self._sender or self._node:
            return None  # a router forwards only for an external client, and --node says that none is meant
        table = self._route_table(target_pod)
        if table is None:
            return None
        try:
            address = IPv4Address(self._source_address)
        except AddressValueError as error:
            raise ClusterError(f"not an address: {error}") from None
        return router_report.find_router_for(self._cluster, table, address)

    def _route_table(self, pod: Pod) -> RouteTable | None:
        subnet = self._cluster.get(Subnet, pod.subnet)
        return route_table_of(self._cluster, subnet) if subnet else None

    def _trace_through_router(
        self, router: Pod | Finding, host: str, port: str, target_pod: Pod | None
    ) -> list[Finding]:
        """Trace an external client's packet from the router Pod that forwards it into a Vpc. `router` is a
        finding instead if the route has no such Pod.
        """
        if isinstance(router, Finding):
            return self._give_up([router])
        self._vpc = self._cluster.vpc_of(router)
        if self._vpc == DEFAULT_VPC:
            return self._give_up([Finding(f"{router} is in the cluster network, which has no routers")])
        self.facts.append(("enters at", f"the router {router}, {pod_location(self._cluster, router)}"))
        return self._trace_from_vpc(router, host, port, target_pod, forwarded_from=self._source_address)

    def _trace_from_vpc(
        self, source: Pod, host: str, port: str, target_pod: Pod | None, **query: str
    ) -> list[Finding]:
        """Trace a packet that the Pod `source` of a Vpc sends to `target_pod`, or else to `host`, which is a
        name or an address. Return the problems that stop it. `query` has further arguments for the node.
        """
        cluster = self._cluster
        self._node = source.spec.node_name
        findings = check_can_send(cluster, source)
        if not findings and target_pod is not None:
            findings = self._check_can_receive(target_pod)
        if findings:
            return self._give_up(findings)

        # The node needs an address, so resolve a name as the sender would.
        if target_pod is not None:
            host = target_pod.status.pod_ip
        elif not _ADDRESS.fullmatch(host):
            findings = list(pod_checks.check_dns_server(cluster, source))
            if findings:  # the Pod uses a DNS server other than its Subnet's, which we cannot ask
                self.facts.append(("result", "not traced: give the address instead of the name"))
                return findings
            answer = dns_query.resolve(cluster, source, host)
            host = answer.address
            if not host:
                self.facts.append(("result", "the name has no address"))
                return dns_query.explain_missing_records(cluster, source, answer)
            self.facts.append(("dns", f"{answer.name} is {host}"))

        # Vpcs may use the same addresses, so tell the node in which Vpc the target is.
        if target_pod:
            query["vpc"] = cluster.vpc_of(target_pod)
        return self._trace_on_node(f"{source.namespace}/{source.name}", host, port, **query)

    def _trace_from_host_network(self, host: str, port: str, target_pod: Pod | None) -> list[Finding]:
        """Trace a packet from an ordinary Pod or an external client, and return the problems that stop it."""
        cluster = self._cluster
        source = self._sender
        service = None
        if source and (source.has_ended or not source.status.pod_ip):
            findings = self._check_sender_placement() or list(pod_checks.check_started(cluster, source))
            return self._give_up(findings)

        # From outside a Vpc, a Pod can be reached directly only in a routed Subnet.
        if target_pod is not None:
            if not routed_subnet_report.is_in_routed_cidr(cluster, target_pod):
                return self._give_up(self._check_sender_placement() or [self._no_route_finding(target_pod)])
            findings = self._check_can_receive(target_pod)
            if findings:
                return self._give_up(findings)
            host = target_pod.status.pod_ip

        if not _ADDRESS.fullmatch(host):
            service, host, port = self._resolve_service(host, port)
            if service is None:
                cause = f"no Pod or Service has the name {host}, and other names are resolved only in a Vpc"
                return self._give_up(self._check_sender_placement() or [Finding(cause, "give the address")])

        self._node = self._node or self._entry_node(host, service)
        self.facts.append(("enters at", f"node {self._node}"))
        findings = list(system_pod_checks.check_daemon(cluster, self._node))
        if findings:
            return self._give_up(findings)
        return self._trace_on_node(self._source_address, host, port)

    def _resolve_service(self, host: str, port: str) -> tuple[Service | None, str, str]:
        """Return the Service that `host` names for a client outside all Vpcs, and the address and port that
        the client dials. Without such a Service, `host` and `port` are unchanged.
        """
        cluster = self._cluster
        hostname = ""
        service = trace_from_outside_vpc.find_service(cluster, host, self._namespace)
        if service is None and self._sender:  # a Pod can also resolve HOSTNAME.SERVICE of a headless Service
            hostname, service = trace_from_outside_vpc.find_hostname(cluster, host, self._namespace)
        if service is None:
            return None, host, port

        other_addresses: list[str] = []
        if self._sender:  # a Pod asks the cluster DNS; an external client needs a load balancer or node port
            host, *other_addresses = trace_from_outside_vpc.resolve_for_pod(cluster, service, hostname)
        else:
            host, port = trace_from_outside_vpc.resolve_for_external_client(
                cluster, service, port, self._node
            )
        self.facts.append(("address", f"{service} is at {host}:{port}".rstrip(":")))
        if other_addresses:
            self.facts.append((_NOT_TRACED, f"the name's other addresses, such as {other_addresses[0]}"))
        return service, host, port

    def _entry_node(self, address: str, service: Service | None) -> str:
        """Return the name of the node that DNATs a packet sent to `address` from outside all Vpcs. That is
        the node with this address, or else the node of the sending Pod.

        For an external client, a node is then assumed, preferably one with a ready backend of `service`. If
        the cluster has other nodes, the report says that they were not traced.
        """
        cluster = self._cluster
        source = self._sender
        node = trace_from_outside_vpc.find_node_with_address(cluster, address)
        if not node and source:
            node = source.spec.node_name
        if node:
            return node

        if len(cluster.all(Node)) > 1:
            self.facts.append((_NOT_TRACED, "arrival at other nodes (--node chooses one)"))
        service = service or trace_from_outside_vpc.find_service_by_balancer_address(cluster, address)
        return trace_from_outside_vpc.assumed_entry_node(cluster, service)

    def _check_sender_placement(self) -> list[Finding]:
        """Return why the sending Pod is in the cluster network, if it seems to be meant for a Subnet."""
        if self._sender is None or self._sender.has_ended:
            return []
        return list(pod_checks.check_outside_subnet(self._cluster, self._sender))

    def _give_up(self, findings: list[Finding]) -> list[Finding]:
        """Note in the report that the packet was not traced, and return `findings`, which say why."""
        self.facts.append(("result", "not traced"))
        return findings

    def _find_target_pod(self, host: str) -> Pod | None:
        """Return the Pod that `host` names, or None if `host` is an address or a name to resolve."""
        if "/" in host:
            return self._cluster.find(Pod, host)
        if self._cluster.get(Service, host, self._namespace):
            return None  # a client that dials this name gets the Service, even if a Pod has the same name
        return self._cluster.get(Pod, host, self._namespace)

    def _check_can_receive(self, pod: Pod) -> list[Finding]:
        """Return why a Pod cannot receive packets from a VPC, for example because it is in the cluster
        network.
        """
        cause = f"{pod} is in the cluster network, to which a Vpc has no route"
        return check_connected(self._cluster, pod, if_ordinary=Finding(cause, advice=BY_SERVICE))

    def _no_route_finding(self, pod: Pod) -> Finding:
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

        # The client is external, so it needs a Service, or a route to a router that forwards its packets.
        advice = "put it behind a NodePort or LoadBalancer Service"
        table = None if self._node else self._route_table(pod)  # --node says that no router is meant
        if table and any(route.via.type == "router" for route in table.spec.routes):
            cause += f", and {table} does not route {self._source_address} to a router"
            advice = (
                "if the client is behind a router, as a VPN's tunnel address is, add such a route; "
                "otherwise the Pod needs a NodePort or LoadBalancer Service"
            )
        return Finding(cause, advice)

    def _trace_on_node(self, source: str, host: str, port: str, **query: str) -> list[Finding]:
        """Ask the entry node for the packet's path, add the path to the report, and return the problems."""
        target = f"{host}:{port}".rstrip(":")
        trace_result = self._cluster.ask(self._node, "trace", source=source, target=target, **query)
        self.facts += [("through", step) for step in trace_result["path"]]
        self.facts.append(("note", trace_result.get("note", "")))

        if trace_result["cause"]:  # the packet does not reach its target
            if not port:
                return self._explain_drop(trace_result, host)
            port_and_protocol = port if "/" in port else f"{port}/tcp"
            return self._explain_drop(trace_result, f"{host}:{port_and_protocol}")

        # The node lets the packet pass, but it sees only its own part of the path.
        findings = self._check_receivers(trace_result)
        if findings:
            self.facts.append(("result", "may be sent to a Pod without an interface"))
            return findings
        return self._check_rest_of_path(trace_result, has_port=bool(port))

    def _check_receivers(self, trace_result: dict[str, Any]) -> list[Finding]:
        """Return a finding for each Pod that may receive the packet but has lost its interface.

        The sender's node cannot know this about the Pods of other nodes.
        """
        findings: list[Finding] = []
        for namespace, name in trace_result.get("receivers", ()):
            pod = self._cluster.get(Pod, name, namespace)
            if pod:
                findings += pod_checks.check_interface(self._cluster, pod)
        return findings

    def _check_rest_of_path(self, trace_result: dict[str, Any], *, has_port: bool) -> list[Finding]:
        """After the entry node has let the packet pass, check its egress address and the overlay to the other
        nodes on its path. Add the result to the report, and return the problems.
        """
        egress_address = trace_result.get("egress_address")
        holders = egress_holders.find_holders(self._cluster, [egress_address] if egress_address else [])
        self.facts += holders.facts

        nodes_on_path = [*trace_result.get("nodes", ()), *holders.nodes]
        other_nodes = [node for node in nodes_on_path if node != self._node]
        findings = holders.findings or list(self._check_overlay_to(other_nodes))

        untraced_parts = trace_result.get(
            "not_traced", ["any part outside juneau: the node's daemon is too old to list it"]
        )
        self.facts += [(_NOT_TRACED, part) for part in untraced_parts]

        # The result must not say "passes" if any part was left out.
        is_partial = any(label in (_NOT_TRACED, "not tested") for label, _ in self.facts)
        if findings:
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
        return findings

    def _explain_drop(self, trace_result: dict[str, Any], target: str) -> list[Finding]:
        """Add to the report why the packet does not reach `target`. Return the problems of objects that
        explain that, or else the cause that the node gives.
        """
        result = trace_result["result"]
        if result == "passes":  # the node has also named a cause, so the packet does not go where it should
            result = "reaches another target"
        self.facts.append(("result", result))
        self.facts.append(("counter", trace_result["counter"] if result == "dropped" else ""))

        # The node knows only the symptom, so look for an object that explains it.
        cluster = self._cluster
        root_causes = []
        if result == "not carried by juneau":  # the sender may be in the cluster network by mistake
            root_causes = self._check_sender_placement()
        if not root_causes:
            root_causes = object_checks.find_root_causes(cluster, self._vpc, self._node, trace_result, target)
        if root_causes:
            self.facts.append(("because", trace_result["cause"]))
            return root_causes

        target_address, _, _ = target.partition(":")
        return [
            object_checks.finding_from_trace(cluster, trace_result, (target_address, self._source_address))
        ]

    def _check_overlay_to(self, nodes: Sequence[str]) -> Iterator[Finding]:
        """Test the overlay from the entry node to the first few of `nodes`, and yield the problems. The
        report names the nodes that were not tested.
        """
        cluster = self._cluster
        entry_node = self._node
        for node in nodes[:_MAX_TESTED_NODES]:
            try:
                # The test needs the other daemon, although the overlay works without it.
                if list(system_pod_checks.check_daemon(cluster, node)):
                    raise ClusterError("juneau's daemon there is not ready")
                findings = list(vxlan_check.check_overlay(cluster, entry_node, node))
            except ClusterError as error:
                self.facts.append(("not tested", f"the overlay to {node}: {error}"))
            else:
                if not findings:
                    self.facts.append(("through", f"the overlay from {entry_node} to {node}"))
                yield from findings
        untested_nodes = nodes[_MAX_TESTED_NODES:]
        if untested_nodes:
            self.facts.append(("not tested", f"the overlay to {', '.join(untested_nodes)}"))
