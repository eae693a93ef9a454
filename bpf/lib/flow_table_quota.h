// SPDX-License-Identifier: (GPL-2.0 OR BSD-2-Clause)
/* Per-VPC quotas on flow tables. No VPC evicts entries of another: above its quota, it gets no new ones. */
#ifndef JUNEAU_FLOW_TABLE_QUOTA_H
#define JUNEAU_FLOW_TABLE_QUOTA_H

#include "maps.h"

#define GUARANTEED_SHARES 512

/* Return the quota account of an endpoint flow. Ingress from the cluster network counts for the backend's VPC, and
 * apart from its Pods' flows: so external clients can use up neither its egress nor the quota of another VPC.
 */
static __always_inline __u32 account_of(const struct endpoint_flow *flow)
{
	if (flow->vpc_id == JUNEAU_DEFAULT_VPC && flow->backend_vpc_id != JUNEAU_DEFAULT_VPC)
		return CONNTRACK_INGRESS | flow->backend_vpc_id;
	return flow->vpc_id;
}

/* `table`: enum load_table. */
static __always_inline __s32 flow_count_of(__u32 table, __u32 account)
{
	struct load_key key = {.account = account, .table = table};
	struct endpoint_load *load = endpoint_load_map.lookup(&key);

	return load ? load->flows : 0;
}

static __always_inline void add_to_load(__u32 table, __u32 account, __s32 change)
{
	struct load_key key = {.account = account, .table = table};
	struct endpoint_load *load = endpoint_load_map.lookup(&key), first = {.flows = change};

	if (load)
		__sync_fetch_and_add(&load->flows, change);
	else if (change > 0)
		endpoint_load_map.update(&key, &first);
}

GLOBAL int count_flows(__u32 table, __u32 account, __s32 change)
{
	add_to_load(table, account, change);
	add_to_load(LOAD_TOTALS, table, change);
	return 0;
}

/* Whether a VPC with `own` entries gets another one.
 *
 * Within the first three quarters of the table, a VPC may hold as many entries as remain free there (a dynamic
 * threshold, as in the shared buffers of switches), so the largest VPC is refused first. The last quarter is for VPCs
 * below their guaranteed share.
 */
static __always_inline int is_within_quota(__u32 table, __s32 own, __u32 capacity)
{
	__s32 total = flow_count_of(LOAD_TOTALS, table);

	return own + total < (__s32)(capacity / 4 * 3) ||
	       (own < (__s32)(capacity / GUARANTEED_SHARES) && total < (__s32)capacity);
}

#endif
