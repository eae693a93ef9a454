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


def _snat_subnet(objects: Objects, vpc_name: str) -> Subnet | None:
    """Return the Subnet into which connections from outside a Vpc are SNATed, or None if the Vpc has none."""
    vpc = objects.get(Vpc, vpc_name) if vpc_name != DEFAULT_VPC else None
    return objects.get(Subnet, vpc.spec.nat_source_subnet) if vpc else None


def warn_of_unmatched_clients(objects: Objects, policy: NetworkPolicy) -> Iterator[Refusal]:
    """Warn of each ingress rule whose namespaceSelector may be meant for clients outside the Vpc. These are
    SNATed, so no selector matches them. There is no warning if a policy already allows the SNAT Subnet.
    """
    if "Ingress" not in policy.spec.directions:
        return
    for vpc in _vpcs_of_selected_pods(objects, policy):
        snat_subnet = _snat_subnet(objects, vpc)
        if snat_subnet is None or _is_ingress_allowed_from(objects, policy, snat_subnet.spec.cidr):
            continue
        for index, rule in enumerate(policy.spec.ingress):
            selectors = (peer.namespace_selector for peer in rule.peers if peer.namespace_selector)
            is_meant_for_vpc_only = all(
                _names_only_namespaces_of_vpc(objects, selector, policy.namespace, vpc)
                for selector in selectors
            )
            if not is_meant_for_vpc_only:
                yield _unmatched_rule_warning(index, rule, snat_subnet)
                yield from _warn_of_caller_addresses(objects, vpc)


def _unmatched_rule_warning(index: int, rule: IngressRule, snat_subnet: Subnet) -> Refusal:
    """Return the warning about the ingress rule at `index`, with a rule to add that allows the SNAT
    Subnet.
    """
    cause = (
        f"spec.ingress[{index}]: no namespaceSelector matches an ingress controller or another client"
        f" outside Vpc {snat_subnet.spec.vpc}, because they are SNATed into {snat_subnet.spec.cidr}"
    )
    # A long list of ports would swamp the hint, so it is then replaced by a few words.
    has_many_ports = len(rule.ports) > _MAX_LISTED_PORTS
    ports = () if has_many_ports else (port.model_dump(by_alias=True) for port in rule.ports)
    hint = f"to allow them all, add the rule {format_ingress_rule(snat_subnet.spec.cidr, ports)}"
    if has_many_ports:
        hint += ", with the same ports"
    return Refusal(cause, hint)


def _warn_of_caller_addresses(objects: Objects, vpc_name: str) -> Iterator[Refusal]:
    """Yield an addition to the warning that suggests a rule for the SNAT Subnet, if the Vpc has caller
    addresses, which are outside that Subnet.
    """
    vpc = objects.get(Vpc, vpc_name)
    if vpc is not None and vpc.spec.caller_addresses:
        cause = "behind a Service with caller addresses, that rule does not match Pods of other Vpcs"
        yield Refusal(cause, "allow each tenant with an ipBlock for its caller range: kubectl get vpcs")


def _vpc_of_subnet(objects: Objects, subnet_name: str) -> str:
    subnet = objects.get(Subnet, subnet_name)
    return subnet.spec.vpc if subnet else DEFAULT_VPC


def _vpc_of_namespace(objects: Objects, name: str) -> str:
    namespace = objects.get(Namespace, name)
    return _vpc_of_subnet(objects, namespace.subnet) if namespace else DEFAULT_VPC


def _vpcs_of_selected_pods(objects: Objects, policy: NetworkPolicy) -> list[str]:
    """Return the names of the Vpcs in which a policy applies: that of its namespace or, if the namespace is
    assigned to none, those of the Pods that it selects.
    """
    vpc = _vpc_of_namespace(objects, policy.namespace)
    if vpc != DEFAULT_VPC:
        return [vpc]
    # The Pods are found by their NetworkInterfaces, whose status has a copy of the Pod's labels.
    selector = policy_of(policy).selector
    interfaces = objects.inside(NetworkInterface, policy.namespace)
    selected = (
        interface
        for interface in interfaces[:_MAX_EXAMINED_PODS]
        if selector.matches(interface.status.pod_labels)
    )
    return sorted({_vpc_of_subnet(objects, interface.spec.subnet) for interface in selected})


def _names_only_namespaces_of_vpc(
    objects: Objects, selector: PolicySelector, own_namespace: str, vpc: str
) -> bool:
    """Return whether a selector lists namespaces by name, and each of them is `own_namespace` or has a label
    that names a Subnet of `vpc`.
    """
    name_lists = [
        expression.values
        for expression in selector.match_expressions
        if expression.key == NAME_LABEL and expression.operator == "In"
    ]
    single_name = selector.match_labels.get(NAME_LABEL)
    if single_name:
        name_lists.append((single_name,))

    # A namespace must match all terms of the selector, so one list that stays within the Vpc is enough.
    for names in name_lists:
        if all(name == own_namespace or _vpc_of_namespace(objects, name) == vpc for name in names):
            return True
    return False


def _is_ingress_allowed_from(objects: Objects, policy: NetworkPolicy, cidr: IPv4Network) -> bool:
    """Return whether `policy`, or another policy of its namespace with the same or an empty podSelector,
    allows ingress from `cidr` at some port.
    """
    # An ipBlock allows `cidr` if its own CIDR contains `cidr`, and none in its `except` does. So list every
    # CIDR that contains `cidr`, as text, because parsing the CIDRs of all policies would be slow.
    supernets = {str(cidr.supernet(new_prefix=length)) for length in range(cidr.prefixlen + 1)}

    others = (other for other in objects.inside(NetworkPolicy, policy.namespace) if other.name != policy.name)
    for candidate in (policy, *others):
        spec = candidate.spec
        covers_same_pods = spec.pod_selector in (policy.spec.pod_selector, PolicySelector())
        if "Ingress" not in spec.directions or not covers_same_pods:
            continue
        for rule in spec.ingress:
            if not rule.peers:  # such a rule allows all sources
                return True
            blocks = (peer.ip_block for peer in rule.peers if peer.ip_block)
            if any(block.cidr in supernets and supernets.isdisjoint(block.without) for block in blocks):
                return True
    return False
