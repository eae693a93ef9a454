// SPDX-License-Identifier: (GPL-2.0 OR BSD-2-Clause)
/* Flow logs: sums of the packets that a VPC's routes and NATGateways drop, and of those that pass a NATGateway or
 * have a caller address. The node removes all records and quotas every few seconds. It reads policy denials from
 * policy_denial_map instead.
 */
#ifndef JUNEAU_FLOW_LOG_H
#define JUNEAU_FLOW_LOG_H

#include "callers.h"
#include "frame_actions.h"
#include "maps.h"
#include "name_grants.h"
#include "routes.h"

/* Returns 0 unless the VPC logs at least `wanted`. The caller sets the key. */
static __always_inline struct flow_log_scratch *begin_log(__u32 vpc_id, __u32 wanted)
{
	__u32 *mode = flow_log_mode_map.lookup(&vpc_id);

	return mode && *mode >= wanted ? scratch_of(flow_log) : 0;
}

/* Returns 0 above the VPC's quota. CPUs that race may exceed it by one record each. */
static __always_inline struct flow_log_record *add_log_record(const struct __sk_buff *skb, struct flow_log_scratch *log)
{
	struct flow_log_quota *quota = flow_log_quota_map.lookup(&log->at.vpc_id);
	struct flow_log_record *record = 0;
	__u32 *used;

	if (!quota) {
		flow_log_quota_map.insert(&log->at.vpc_id, &log->empty_quota);
		quota = flow_log_quota_map.lookup(&log->at.vpc_id);
	}
	if (quota) {
		used = log->at.reason ? &quota->denied : &quota->allowed;
		if (*used < FLOW_LOG_RECORDS) {
			__sync_fetch_and_add(used, 1);
			log->empty.first_seen_ns = log->empty.last_seen_ns = bpf_ktime_get_coarse_ns();
			flow_log_map.insert(&log->at, &log->empty);
			record = flow_log_map.lookup(&log->at);
		}
		if (!record)
			__sync_fetch_and_add(&quota->skipped, packets_in(skb));
	}
	if (!record)
		count(FLOW_NOT_LOGGED);
	return record;
}

static __always_inline struct flow_log_record *log_packet(const struct __sk_buff *skb, struct flow_log_scratch *log,
							  int is_reply)
{
	struct flow_log_record *record = flow_log_map.lookup(&log->at);

	if (!record)
		record = add_log_record(skb, log);
	if (record) {
		__sync_fetch_and_add(is_reply ? &record->reply_packets : &record->packets, packets_in(skb));
		__sync_fetch_and_add(is_reply ? &record->reply_bytes : &record->bytes, bytes_in(skb));
		record->last_seen_ns = bpf_ktime_get_coarse_ns();
	}
	return record;
}

static __always_inline void set_log_key(struct flow_log_key *key, const struct __sk_buff *skb, __u32 vpc_id,
					const struct packet *packet, __u32 gateway, __u8 reason)
{
	*key = (struct flow_log_key){.vpc_id = vpc_id,
				     .ifindex = ifindex_of(skb),
				     .gateway = gateway,
				     .src = packet->src,
				     .dst = packet->dst,
				     .port = packet->dst_port,
				     .proto = packet->proto,
				     .reason = reason};
}

/* The route is looked up again, because keeping it until a drop would take BPF stack. */
static __always_inline __u32 gateway_towards(const struct nic_value *nic, const struct packet *packet)
{
	struct subnet_value *subnet = subnet_of(nic->subnet_id);
	struct route_value route = {};

	if (subnet)
		route = find_port_route(subnet, packet->dst, packet->dst_port, packet->proto);
	return route.type == ROUTE_GATEWAY ? route.target : 0;
}

/* As `drop`, for a packet that a Pod has sent. */
GLOBAL int log_and_drop(const struct __sk_buff *skb, const struct nic_value *nic, const struct packet *packet, int reason)
{
	struct flow_log_scratch *log;

	if (!nic || !packet)
		return drop(reason);

	/* The addresses of an ICMP error are those that it quotes, which the Pod can choose. */
	log = begin_log(nic->vpc_id, FLOW_LOG_DENIALS);
	if (log && reason != DROP_POLICY_EGRESS && !packet->error) {
		set_log_key(&log->at, skb, nic->vpc_id, packet, 0, reason);
		log->at.gateway = gateway_towards(nic, packet);
		log->at.name = name_id(log->at.vpc_id, log->at.dst);
		log_packet(skb, log, 0);
	}
	return drop(reason);
}

/* Returns 0 unless the allowed packets of this flow are logged. */
static __always_inline struct flow_log_scratch *begin_egress_log(const struct endpoint_flow *flow)
{
	return flow->gateway || has_caller_address(flow) ? begin_log(flow->vpc_id, FLOW_LOG_EGRESS) : 0;
}

/* Without a branch: the mask is all ones unless the flow has a gateway. */
static __always_inline __be32 logged_caller_address(const struct endpoint_flow *flow)
{
	return flow->nat_ip & barrier_ptr((__u64)flow->gateway - 1) >> 32;
}

/* Call it before the packet is counted in its flow. */
static __always_inline void log_egress(const struct __sk_buff *skb, const struct packet *packet,
				       const struct endpoint_flow *flow)
{
	struct flow_log_scratch *log = begin_egress_log(flow);
	struct flow_log_record *record;

	if (!log)
		return;
	set_log_key(&log->at, skb, flow->vpc_id, packet, flow->gateway, 0);
	log->at.name = flow->name;
	log->at.caller_address = logged_caller_address(flow);
	record = log_packet(skb, log, 0);
	if (record && !flow->packets)
		__sync_fetch_and_add(&record->connections, 1);
}

static __always_inline void log_egress_reply(const struct __sk_buff *skb, const struct endpoint_flow_key *client,
					     const struct endpoint_flow *flow)
{
	struct flow_log_scratch *log = begin_egress_log(flow);

	if (!log)
		return;
	log->at = (struct flow_log_key){.vpc_id = flow->vpc_id,
					.ifindex = client->ifindex,
					.gateway = flow->gateway,
					.src = client->client_ip,
					.dst = client->endpoint_ip,
					.port = client->endpoint_port,
					.proto = client->proto,
					.name = flow->name,
					.caller_address = logged_caller_address(flow)};
	log_packet(skb, log, 1);
}

#endif
