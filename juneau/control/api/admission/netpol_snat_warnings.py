"""Warns of a NetworkPolicy whose namespaceSelector is meant for SNATed clients, which no selector matches.

The usual NetworkPolicy admits an ingress controller by its namespace. In a Vpc, that controller's connections
arrive from the node's address in `natSourceSubnet`, as do those of node ports and of other Vpcs. If this
address matched the controller's namespace, the rule would admit every external client too. To tell the
clients apart, their identity would have to cross the overlay, and every node would have to watch the labels
of all ordinary Pods. So the address matches no selector, and the warning shows the `ipBlock` rule to add.

The warning does not depend on Services or VpcEndpoints, because charts create policies first. Nor does it
reveal whether a namespace outside the Vpc exists.

The price is a needless warning for a label selector that is meant for namespaces of the same Vpc. There is no
warning if the selector names only namespaces of the Vpc by `kubernetes.io/metadata.name`, or if a policy for
the same Pods already has the `ipBlock`.

`describe` and `audit` also evaluate the policies for each backend of a published Service. They report only a
backend that denies SNATed clients at every port, because a single port, such as one for metrics, is often
closed on purpose.
"""

from __future__ import annotations

from collections.abc import Iterator
from ipaddress import IPv4Network
from typing import Final

from juneau.control.api.admission.refusal_and_common_rules import Refusal
from juneau.control.api.conversion.network_policies import policy_of
from juneau.control.api.graph.object_index import Objects
from juneau.control.api.resources import Namespace, NetworkInterface, NetworkPolicy, Subnet, Vpc
from juneau.control.api.resources.network_policy import IngressRule, PolicySelector
from juneau.model.cluster import DEFAULT_VPC
from juneau.model.netpol.semantics import NAME_LABEL
from juneau.model.netpol.suggested_rule import format_ingress_rule

_MAX_EXAMINED_PODS: Final = 64
"""The most Pods that are matched against a policy's podSelector to find the Vpcs in which the policy applies.
This is needed only if the policy's namespace is not assigned to a Vpc as a whole.
"""
_MAX_LISTED_PORTS: Final = 8


def _snat_subnet(objects: Objects, vpc: str) -> Subnet | None:
    """Return the Subnet into which connections from outside a Vpc are SNATed, or None if the Vpc has none."""
    found = objects.get(Vpc, vpc) if vpc != DEFAULT_VPC else None
    return objects.get(Subnet, found.spec.nat_source_subnet) if found else None


def warn_of_unmatched_clients(objects: Objects, given: NetworkPolicy) -> Iterator[Refusal]:
    if "Ingress" not in given.spec.directions:
        return
    for vpc in _vpcs_of_selected_pods(objects, given):
        subnet = _snat_subnet(objects, vpc)
        if subnet is None or _is_ingress_allowed_from(objects, given, subnet.spec.cidr):
            continue
        for index, rule in enumerate(given.spec.ingress):
            selectors = (peer.namespace_selector for peer in rule.peers if peer.namespace_selector)
            if not all(
                _names_only_namespaces_of_vpc(objects, each, given.namespace, vpc) for each in selectors
            ):
                yield _unmatched_rule_warning(index, rule, subnet)
                yield from _warn_of_caller_addresses(objects, vpc)


def _unmatched_rule_warning(index: int, rule: IngressRule, subnet: Subnet) -> Refusal:
    cause = (
        f"spec.ingress[{index}]: no namespaceSelector matches an ingress controller or another client"
        f" outside Vpc {subnet.spec.vpc}, because they are SNATed into {subnet.spec.cidr}"
    )
    is_long = len(rule.ports) > _MAX_LISTED_PORTS
    ports = () if is_long else (port.model_dump(by_alias=True) for port in rule.ports)
    hint = f"to allow them all, add the rule {format_ingress_rule(subnet.spec.cidr, ports)}"
    if is_long:
        hint += ", with the same ports"
    return Refusal(cause, hint)


def _warn_of_caller_addresses(objects: Objects, name: str) -> Iterator[Refusal]:
    vpc = objects.get(Vpc, name)
    if vpc is not None and vpc.spec.caller_addresses:
        cause = "behind a Service with caller addresses, that rule does not match Pods of other Vpcs"
        yield Refusal(cause, "allow each tenant with an ipBlock for its caller range: kubectl get vpcs")


def _vpc_of_subnet(objects: Objects, subnet: str) -> str:
    found = objects.get(Subnet, subnet)
    return found.spec.vpc if found else DEFAULT_VPC


def _vpc_of_namespace(objects: Objects, name: str) -> str:
    found = objects.get(Namespace, name)
    return _vpc_of_subnet(objects, found.subnet) if found else DEFAULT_VPC


def _vpcs_of_selected_pods(objects: Objects, given: NetworkPolicy) -> list[str]:
    vpc = _vpc_of_namespace(objects, given.namespace)
    if vpc != DEFAULT_VPC:
        return [vpc]
    selector = policy_of(given).selector
    interfaces = objects.inside(NetworkInterface, given.namespace)
    selected = (each for each in interfaces[:_MAX_EXAMINED_PODS] if selector.matches(each.status.pod_labels))
    return sorted({_vpc_of_subnet(objects, each.spec.subnet) for each in selected})


def _names_only_namespaces_of_vpc(objects: Objects, selector: PolicySelector, own: str, vpc: str) -> bool:
    """Return whether a selector lists namespaces by name, and each of them is the namespace `own` or has a
    label that names a Subnet of `vpc`.
    """
    lists = [
        each.values for each in selector.match_expressions if (each.key, each.operator) == (NAME_LABEL, "In")
    ]
    name = selector.match_labels.get(NAME_LABEL)
    if name:
        lists.append((name,))
    return any(
        all(each == own or _vpc_of_namespace(objects, each) == vpc for each in names) for names in lists
    )


def _is_ingress_allowed_from(objects: Objects, given: NetworkPolicy, cidr: IPv4Network) -> bool:
    """Return whether `given`, or another policy of its namespace with the same or an empty podSelector,
    allows ingress from `cidr` at some port.

    CIDRs are compared as text, because parsing all of them would be slow.
    """
    covering = {str(cidr.supernet(new_prefix=length)) for length in range(cidr.prefixlen + 1)}
    others = (each for each in objects.inside(NetworkPolicy, given.namespace) if each.name != given.name)
    for spec in (each.spec for each in (given, *others)):
        if "Ingress" in spec.directions and spec.pod_selector in (given.spec.pod_selector, PolicySelector()):
            for rule in spec.ingress:
                blocks = (peer.ip_block for peer in rule.peers if peer.ip_block)
                if not rule.peers or any(
                    b.cidr in covering and covering.isdisjoint(b.without) for b in blocks
                ):
                    return True
    return False
