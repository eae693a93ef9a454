// SPDX-License-Identifier: (GPL-2.0 OR BSD-2-Clause)
/* The rules of ClusterNetworkPolicies: docs/decisions/0060-cluster-network-policy.md.
 *
 * Each rule is one bit, in the order of precedence. Subject, peer and port each yield the set of rules that they match.
 * The lowest bit of a tier that all three sets have decides.
 */
#ifndef JUNEAU_CLUSTER_POLICY_RULES_H
#define JUNEAU_CLUSTER_POLICY_RULES_H

#include "frame_actions.h"
#include "maps.h"
#include "name_grants.h"
#include "routes.h"

#define NO_RULE (2 * CLUSTER_RULES)

/* Returns 0 if the cluster has no such rules. */
static __always_inline struct cluster_policies *get_cluster_policies(void)
{
	__u32 zero = 0;

	return cluster_policy_map.lookup(&zero);
}

static __always_inline struct cluster_scratch *get_cluster_scratch(void)
{
	__u32 zero = 0;

	return cluster_scratch_map.lookup(&zero);
}

/* `volatile`, or the compiler keeps copies of the words on the stack. */
static __always_inline void add_rules(volatile __u64 *to, const volatile __u64 *rules)
{
	to = barrier_ptr(to);
#pragma unroll
	for (int i = 0; i < CLUSTER_WORDS; i++)
		to[i] |= rules[i];
}

static __always_inline void keep_rules(volatile __u64 *in, const volatile __u64 *rules)
{
	in = barrier_ptr(in);
	rules = barrier_ptr(rules);
#pragma unroll
	for (int i = 0; i < CLUSTER_WORDS; i++)
		in[i] &= rules[i];
}

/* A Pod without an entry matches all Deny rules and no others, so a node that lags or a full map fails closed. */
static __always_inline const struct cluster_pod *pod_at(const struct cluster_policies *policies, struct cluster_pod_key *key)
{
	struct cluster_pod *found = cluster_pod_map.lookup(key);

	return found ? found : &policies->unknown;
}

/* Set `work->own` and `work->peer`; the latter has no Subnet if it is outside of all. Returns 0 on failure. */
static __always_inline int locate_ends(struct cluster_scratch *work, struct policy_verdict *verdict)
{
	struct nic_value *nic = nic_map.lookup(&verdict->ifindex);
	struct subnet_value *subnet = nic ? subnet_map.lookup(&nic->subnet_id) : 0;
	struct route_value route;

	if (!subnet)
		return 0;
	work->vpc_id = nic->vpc_id;
	work->own.subnet_id = work->peer.subnet_id = nic->subnet_id;
	work->own.ip = nic->ip;
	work->peer.ip = verdict->via ? verdict->backend_ip : verdict->peer_ip;
	if (verdict->via) {
		work->peer.subnet_id = verdict->via == VIA_GATEWAY ? 0 : verdict->backend_subnet_id;
	} else if (!cluster_pod_map.lookup(&work->peer)) {
		route = find_route(subnet, verdict->peer_ip);
		work->peer.subnet_id = route.type == ROUTE_CONNECTED || route.type == ROUTE_PEER ? route.target : 0;
	}
	return 1;
}

static __always_inline void add_prefix_rules(__u64 *to, struct cluster_scratch *work, __u32 kind, __be32 value)
{
	struct cluster_rules *found;

	work->prefix.prefix_len = CLUSTER_PREFIX_BITS + 32;
	work->prefix.kind = kind;
	work->prefix.value = value;
	found = cluster_prefix_map.lookup(&work->prefix);
	if (found)
		add_rules(to, found->bits);
	else /* each kind has an entry with the length 0 */
		work->is_incomplete = 1;
}

/* Set `work->ports` to the rules that match the destination port, by its number or by its name in `server`. */
static __always_inline void match_port(const struct cluster_policies *policies, struct cluster_scratch *work,
				       const struct policy_verdict *verdict, struct cluster_pod_key *server)
{
	struct cluster_pod *named;

	__builtin_memset(work->ports, 0, sizeof(work->ports));
	add_prefix_rules(work->ports, work, CLUSTER_PORTS,
			 bpf_htonl((__u32)verdict->proto << 16 | bpf_ntohs(verdict->class_port)));
	if (!server->subnet_id || (verdict->proto != IPPROTO_TCP && verdict->proto != IPPROTO_UDP))
		return;
	if (pod_at(policies, server)->has_unknown_ports)
		add_rules(work->ports, policies->named_port_denials);
	server->port = verdict->class_port;
	server->proto = verdict->proto;
	named = cluster_pod_map.lookup(server);
	server->port = server->proto = 0;
	if (named)
		add_rules(work->ports, named->as_peer);
}

/* Set `work->matches` to the rules of both directions that match subject, peer and port. */
static __always_inline void match_ends(const struct cluster_policies *policies, struct cluster_scratch *work,
				       struct cluster_pod_key *subject, struct cluster_pod_key *peer)
{
	__builtin_memset(work->matches, 0, sizeof(work->matches));
	add_prefix_rules(work->matches, work, CLUSTER_NETWORKS, peer->ip);
	if (peer->subnet_id)
		add_rules(work->matches, pod_at(policies, peer)->as_peer);
	keep_rules(work->matches, pod_at(policies, subject)->as_subject);
	keep_rules(work->matches, work->ports);
}

/* Without branches, each of which the verifier would follow: it counts the bits below the lowest one. */
static __always_inline __u32 lowest_bit(__u64 word)
{
	word = barrier_ptr(~word & (word - 1)); /* LLVM 14 crashes if it recognizes the idiom */
	word -= word >> 1 & 0x5555555555555555;
	word = (word & 0x3333333333333333) + (word >> 2 & 0x3333333333333333);
	return ((word + (word >> 4)) & 0x0f0f0f0f0f0f0f0f) * 0x0101010101010101 >> 56;
}

/* Set `work->first` to the first match among the rules [`from`, `to`) of a direction. */
static __always_inline void find_first(struct cluster_scratch *work, __u32 direction, __u32 from, __u32 to)
{
	__u64 start = direction == EGRESS ? CLUSTER_RULES / 64 : 0, word = 0, at;

#pragma nounroll
	for (at = from / 64; at < to / 64; at++)
		if ((word = work->matches[start + at]))
			break;
	work->first = word ? (start + at) * 64 + lowest_bit(word) : NO_RULE;
}

static __always_inline struct cluster_rule *rule_at(struct cluster_scratch *work, __u32 index)
{
	work->rule.index = index;
	return cluster_rule_map.lookup(&work->rule);
}

/* Return the action of `work->first`, and name it in the verdict if it decides. */
static __always_inline int first_action(struct cluster_scratch *work, struct policy_verdict *verdict)
{
	struct cluster_rule *rule;

	if (work->is_incomplete)
		return CLUSTER_DENY;
	if (work->first == NO_RULE)
		return CLUSTER_PASS;
	rule = rule_at(work, work->first);
	if (!rule)
		return CLUSTER_DENY;
	if (rule->action != CLUSTER_PASS)
		verdict->cluster_rule = rule->id;
	return rule->action;
}

/* Lower `work->first` to an earlier rule with `domainNames` that has a grant, or had one when the flow began. */
static __always_inline void match_domain_names(const struct cluster_pod *own, struct cluster_scratch *work,
					       struct policy_verdict *verdict)
{
#pragma nounroll
	for (int i = 0; i < CLUSTER_NAME_RULES; i++) {
		__u32 index = own->name_rules[i], pattern;
		struct cluster_rule *rule;

		if (!index || index >= work->first)
			return;
		if (!(work->ports[index / 64 % CLUSTER_WORDS] >> index % 64 & 1))
			continue;
		rule = rule_at(work, index);
		if (!rule)
			continue;
		if (!verdict->name_pattern || !lists_pattern(rule->name_rule, verdict->name_pattern)) {
			pattern = granted_pattern(work->vpc_id, rule->name_rule, verdict->backend_ip);
			if (!pattern)
				continue;
			verdict->name_pattern = pattern;
		}
		work->first = work->rule.index;
		return;
	}
}

/* Returns an enum cluster_action; CLUSTER_PASS also if no rule matches. */
static __always_inline int admin_action(const struct cluster_policies *policies, struct cluster_scratch *work,
					struct policy_verdict *verdict)
{
	work->own.generation = work->peer.generation = policies->generation;
	work->prefix.generation = work->rule.generation = policies->generation;
	work->is_incomplete = 0;
	if (!locate_ends(work, verdict))
		return CLUSTER_DENY;
	match_port(policies, work, verdict, verdict->direction == EGRESS ? &work->peer : &work->own);
	if (verdict->via == VIA_SERVICE_SNAT) { /* only this node knows the client, so it checks the backend's ingress */
		match_ends(policies, work, &work->peer, &work->own);
		find_first(work, INGRESS, 0, CLUSTER_ADMIN_RULES);
		if (first_action(work, verdict) == CLUSTER_DENY)
			return CLUSTER_DENY;
		verdict->cluster_rule = 0;
	}
	match_ends(policies, work, &work->own, &work->peer);
	find_first(work, verdict->direction, 0, CLUSTER_ADMIN_RULES);
	if (verdict->via == VIA_GATEWAY)
		match_domain_names(pod_at(policies, &work->own), work, verdict);
	return first_action(work, verdict);
}

/* Call it after `admin_action`. */
static __always_inline int baseline_action(struct cluster_scratch *work, struct policy_verdict *verdict)
{
	find_first(work, verdict->direction, CLUSTER_ADMIN_RULES, CLUSTER_RULES);
	return first_action(work, verdict);
}

#endif
