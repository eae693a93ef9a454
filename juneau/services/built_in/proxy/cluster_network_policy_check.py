"""Applies the Admin tier of ClusterNetworkPolicies to the connections that the HTTP proxy opens for Pods.

BPF cannot enforce these rules, because it sees only a Pod's connection to the proxy, and not the server
behind it.
"""

from __future__ import annotations

from ipaddress import IPv4Address

from juneau.model.domain_patterns import patterns_matching
from juneau.model.ids import Protocol
from juneau.model.name_grants import NameRule
from juneau.model.netpol.cluster_policy import (
    Action,
    ClusterPolicy,
    ClusterRule,
    NamespaceLabels,
    PolicyAudit,
    Tier,
)
from juneau.model.netpol.cluster_rule_table import PodRules, RuleTable, cached_rule_table
from juneau.model.netpol.semantics import Direction, PolicyPod
from juneau.services.built_in.proxy.errors import Failure, Reason
from juneau.services.built_in.proxy.quotas import Client
from juneau.services.built_in.proxy.settings import Host
from juneau.services.framework import VirtualService


class AdminRules:
    """The check of the Admin tier's rules for one connection from the proxy to a server."""

    def __init__(self, service: VirtualService, client: Client, host: Host, address: IPv4Address) -> None:
        self._service = service
        self._client = client
        self._address = address
        self._patterns = set(patterns_matching(host) if isinstance(host, str) else ())
        self._had_grant = False
        """Whether the DNS service has allowed egress to the server's address (a grant) for a rule that names
        the server. It stays True, so a connection outlives that grant, but not the removal of the name from
        the rule.
        """
        self.audited = ""
        """A text that names the policy and the rule that would have denied the connection, if audit mode had
        not let it pass, or "".
        """

    def check(self, port: int) -> None:
        """Raise Failure if the first matching Admin rule denies the client this TCP port of the server. In
        audit mode, only record that rule in `audited`.
        """
        rule = self._deciding(port)
        if rule is None or rule.action is not Action.DENY:
            return
        if not self._service.view.all(PolicyAudit):
            text = "denied by a ClusterNetworkPolicy (ask the cluster's operator)"
            raise Failure(Reason.CLUSTER_POLICY, text, rule.title)
        if not self.audited:
            self._service.events_of(self._client.tenant)["proxy.audited"] += 1
        self.audited = rule.title

    def _deciding(self, port: int) -> ClusterRule | None:
        policies = self._service.view.all(ClusterPolicy)
        if not policies:
            return None
        table = cached_rule_table(*policies.values())
        subject = self._subject(table)
        slots = (
            slot
            for slot in table.domain_name_slots(subject)
            if self._is_named(table.rules[slot].domain_names)
        )
        server = PodRules(as_peer=sum(1 << slot for slot in slots))
        if self._address in self._service.view.balancer_addresses:
            client = IPv4Address(self._client.address)
            ingress = table.matching_rules(table.unknown, subject, client, Protocol.TCP, port)
            rule = table.deciding_rule(ingress, Direction.INGRESS, Tier.ADMIN)
            if rule and rule.action is Action.DENY:
                return rule
            server = table.unknown._replace(as_peer=table.unknown.as_peer | server.as_peer)
        matching = table.matching_rules(subject, server, self._address, Protocol.TCP, port)
        return table.deciding_rule(matching, Direction.EGRESS, Tier.ADMIN)

    def _subject(self, table: RuleTable) -> PodRules:
        view = self._service.view
        tenant, address = self._client
        pod = view.pod_at(tenant.vpc_id, IPv4Address(address))
        namespace = view.all(NamespaceLabels).get(pod.namespace) if pod else None
        if pod is None or namespace is None:
            return table.unknown
        return table.rules_of_pod(namespace.labels, PolicyPod(pod.namespace, pod.ip, pod.labels))

    def _is_named(self, rule: NameRule | None) -> bool:
        """Return whether a domain pattern of the rule matches the server's name, and the DNS service has
        allowed egress to the server's address (a grant), now or earlier in this connection.

        The grant shows that no tenant's zone or upstream server has chosen the address.
        """
        grants = self._service._juneau_context.name_grants
        vpc_id = self._client.tenant.vpc_id
        if rule is None or grants is None or self._patterns.isdisjoint(rule.patterns):
            return False
        if not self._had_grant:
            self._had_grant = grants.is_granted(vpc_id, rule.rule_id, self._address.packed)
        return self._had_grant
