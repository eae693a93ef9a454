// SPDX-License-Identifier: (GPL-2.0 OR BSD-2-Clause)
/* Finds the entries of the kernel's conntrack table whose flows have ended. The node deletes them by netlink, and then
 * releases their charge.
 */
#ifndef JUNEAU_KERNEL_CONNTRACK_SWEEP_H
#define JUNEAU_KERNEL_CONNTRACK_SWEEP_H

#include "conntrack.h"
#include "egress_relay.h"
#include "service_nat.h"
#include "maps.h"
#include "kernel_conntrack_quota.h"
#include "policy.h"

#define TUPLE_AT(index) (ETH_HLEN + sizeof(struct conntrack_batch) + (index) * sizeof(struct conntrack_key))

/* Read the next key of a frame. Returns 0 if there is none. */
static __always_inline int next_tuple(struct __sk_buff *skb, struct conntrack_batch *batch, struct conntrack_key *tuple)
{
	if (bpf_skb_load_bytes(skb, ETH_HLEN, batch, sizeof(*batch)) ||
	    bpf_skb_load_bytes(skb, TUPLE_AT(batch->next), tuple, sizeof(*tuple)))
		return 0;
	batch->next += 1;
	return !bpf_skb_store_bytes(skb, ETH_HLEN, batch, sizeof(*batch), 0);
}

/* `key` is set to the flow's key. */
static __always_inline struct endpoint_flow *flow_with_tuple(const struct conntrack_key *tuple, struct endpoint_flow_key *key,
							     const struct plane_config *config)
{
	struct endpoint_reply_key reply = {JUNEAU_DEFAULT_VPC, tuple->dst, tuple->src, tuple->dst_port, tuple->src_port,
					   tuple->proto};
	struct endpoint_flow_key *holder;
	struct endpoint_flow *flow;

	if (tuple->is_reply) {
		*key = (struct endpoint_flow_key){config->host_ifindex, tuple->dst, tuple->src, tuple->dst_port,
						  tuple->src_port, tuple->proto};
		return endpoint_flow_map.lookup(key);
	}
	holder = endpoint_reply_map.lookup(&reply);
	if (!holder)
		return 0;
	*key = *holder;
	flow = endpoint_flow_map.lookup(key);
	return flow && flow->nat_port == tuple->src_port && flow->backend_ip == tuple->dst ? flow : 0;
}

/* As `check_flow`, but without a packet: it records no denial, and leaves the flow's state as it is. */
static __always_inline int is_permitted(const struct endpoint_flow_key *key, struct endpoint_flow *flow)
{
	if (is_egress_source(key->ifindex)) /* the Pod's node checks it */
		return 1;
	return is_routed(key, flow) && !decide_service_egress(key, flow, 1);
}

/* Whether the kernel's conntrack entry no longer has a flow. This also removes idle flows, which no packet would cause
 * BPF to check.
 *
 * A revoked flow gets a grace period: its permission may be in the middle of being replaced, and its client may not
 * have been reset yet.
 */
static __always_inline int has_ended(struct conntrack_key *tuple, const struct plane_config *config)
{
	struct conntrack_entry *entry = conntrack_map.lookup(tuple);
	struct endpoint_flow_key key = {};
	struct endpoint_flow *flow = flow_with_tuple(tuple, &key, config);
	__u64 now = bpf_ktime_get_ns();

	if (flow && !is_expired(flow->state, key.proto, flow->last_seen_ns, now) && has_client(&key, flow)) {
		if (!entry) { /* the flow was opened by a juneau version without this quota */
			charge_conntrack(&key, flow);
			return 0;
		}
		entry->is_ending = 0;
		if (flow->epoch == config->epoch || is_permitted(&key, barrier_ptr(flow))) {
			entry->revoked_ns = 0;
			return 0;
		}
		if (!entry->revoked_ns)
			entry->revoked_ns = now;
		if (now - entry->revoked_ns < ENDPOINT_REVOKED_S * SECOND)
			return 0;
	}
	if (entry)
		entry->is_ending = 1;
	if (flow)
		remove_flow(&key, flow);
	return 1;
}

#endif
