// SPDX-License-Identifier: (GPL-2.0 OR BSD-2-Clause)
/* The quota on the conntrack table of the node's kernel, which tracks each flow from or to the cluster network.
 *
 * The kernel's entry can outlive the flow by days, so it is charged from the first packet until the node has deleted it
 * (kernel_conntrack_sweep.h). See decision 0040.
 */
#ifndef JUNEAU_KERNEL_CONNTRACK_QUOTA_H
#define JUNEAU_KERNEL_CONNTRACK_QUOTA_H

#include "egress_tunnel.h"
#include "maps.h"
#include "flow_table_quota.h"

static __always_inline int is_ingress(const struct endpoint_flow *flow)
{
	return flow->backend_vpc_id != JUNEAU_DEFAULT_VPC;
}

static __always_inline int is_charged(const struct nic_value *client, const struct endpoint_flow *flow,
				      const struct plane_config *config)
{
	if (is_tunnelled(flow)) /* only the holder's kernel tracks it */
		return 0;
	return config->max_conntrack && (client->is_host || !is_ingress(flow));
}

static __always_inline int has_conntrack_quota(const struct endpoint_flow *flow, const struct plane_config *config)
{
	return is_within_quota(LOAD_CONNTRACK, flow_count_of(LOAD_CONNTRACK, account_of(flow)), config->max_conntrack);
}

/* The kernel has one entry for a tuple. So a flow that reuses a tuple takes over the charge. */
static __always_inline void charge_conntrack(const struct endpoint_flow_key *key, const struct endpoint_flow *flow)
{
	struct conntrack_key tuple = {flow->nat_ip, flow->backend_ip, flow->nat_port, flow->backend_port, key->proto};
	struct conntrack_entry entry = {.account = account_of(flow)}, *old;

	if (is_ingress(flow))
		tuple = (struct conntrack_key){key->endpoint_ip, key->client_ip, key->endpoint_port, key->client_port,
					       key->proto, .is_reply = 1};
	old = conntrack_map.lookup(&tuple);
	if (old)
		count_flows(LOAD_CONNTRACK, old->account, -1);
	if (!conntrack_map.update(&tuple, &entry))
		count_flows(LOAD_CONNTRACK, entry.account, 1);
}

/* Whether the node is deleting the kernel's entry for a source port. That would also delete the entry of a new flow
 * with this port. */
static __always_inline int is_conntrack_ending(const struct endpoint_reply_key *reply)
{
	struct conntrack_key tuple = {reply->nat_ip, reply->backend_ip, reply->nat_port, reply->backend_port, reply->proto};
	struct conntrack_entry *entry = reply->vpc_id == JUNEAU_DEFAULT_VPC ? conntrack_map.lookup(&tuple) : 0;

	return entry && entry->is_ending;
}

#endif
