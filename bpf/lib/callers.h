// SPDX-License-Identifier: (GPL-2.0 OR BSD-2-Clause)
/* Caller addresses: SNAT addresses that tell a backend which VPC calls it. See decision 0092.
 *
 * Each calling VPC has a range. Its lower half has an address for each node, at the offset of the node's SNAT address
 * in the provider's natSourceSubnet. Flows to a backend on another node use it, so a reply finds the caller's node
 * without state. Its upper half is for flows to a backend on the caller's own node, where each Pod has its own address.
 *
 * BPF allocates a Pod's address at its first such flow, and never frees one. Only the node daemon does, long after the
 * Pod's interface is gone. So two CPUs cannot give one address to two Pods.
 */
#ifndef JUNEAU_CALLERS_H
#define JUNEAU_CALLERS_H

#include "conntrack.h"
#include "frame_actions.h"
#include "maps.h"

#define CALLER_TRIES 16
#define CALLER_STRIDE 127 /* long-lived Pods have neighbouring ifindexes, so the next try is far from the first */
#define CALLER_OFFSETS (CALLER_NODES + CALLER_PODS)

/* Whether an address is in 240.0.0.0/4, which contains all ranges. */
static __always_inline int is_caller_address(__be32 ip)
{
	return (ip & bpf_htonl(CALLER_SPACE)) == bpf_htonl(CALLER_SPACE);
}

/* A hairpin flow is SNATed to the ClusterIP, and a Service CIDR may be in 240.0.0.0/4 too. */
static __always_inline int has_caller_address(const struct endpoint_flow *flow)
{
	return is_caller_address(flow->nat_ip) && flow->vpc_id != flow->backend_vpc_id;
}

static __always_inline struct caller_vpc *caller_vpc_of(__u32 vpc_id)
{
	return caller_vpc_map.lookup(&vpc_id);
}

static __always_inline struct caller *holder_of(__be32 address)
{
	return caller_map.lookup(&address);
}

/* Clients of the cluster network get none, because that network does not check source addresses. */
static __always_inline int wants_caller_address(const struct endpoint_flow *flow)
{
	__be32 cluster_ip = flow->cluster_ip;

	return !flow->gateway && flow->vpc_id != JUNEAU_DEFAULT_VPC && flow->vpc_id != flow->backend_vpc_id &&
	       caller_service_map.lookup(&cluster_ip);
}

/* Return the caller address of the node with the SNAT address `nat_ip`; 0: it has none. */
static __always_inline __be32 address_of_node(const struct endpoint_flow *flow, __be32 range, __be32 nat_ip)
{
	struct caller_vpc *provider = caller_vpc_of(flow->backend_vpc_id);
	__u32 offset;

	if (!provider || !provider->nat_subnet_id)
		return 0;
	offset = bpf_ntohl(nat_ip) - bpf_ntohl(provider->nat_base);
	return offset < CALLER_NODES ? range | bpf_htonl(offset) : 0;
}

static __always_inline __be32 candidate_of_pod(__be32 range, __u32 ifindex, __u32 attempt)
{
	return range | bpf_htonl(CALLER_NODES + (ifindex + attempt * CALLER_STRIDE) % CALLER_PODS);
}

/* Return the address that a Pod has, or else allocate one; 0: all that were tried belong to other Pods. */
static __always_inline __be32 address_of_pod(__be32 range, __u32 ifindex)
{
	struct caller *holder, *fresh;
	__be32 address;

#pragma nounroll
	for (__u32 i = 0; i < CALLER_TRIES; i++) {
		address = candidate_of_pod(range, ifindex, i);
		holder = caller_map.lookup(&address);
		if (holder && holder->ifindex == ifindex)
			return address;
	}
	fresh = scratch_of(new_caller);
	if (!fresh)
		return 0;
	fresh->ifindex = ifindex;
#pragma nounroll
	for (__u32 i = 0; i < CALLER_TRIES; i++) {
		address = candidate_of_pod(range, ifindex, i);
		caller_map.insert(&address, fresh);
		holder = caller_map.lookup(&address); /* another CPU may just have inserted it for the same Pod */
		if (holder && holder->ifindex == ifindex)
			return address;
	}
	return 0;
}

/* If its Service wants caller addresses, replace the SNAT address of a new flow, which must have its backend's node.
 * `ifindex`: the client's. Returns 0, or the drop reason.
 */
GLOBAL int use_caller_address(struct endpoint_flow *flow, __u32 ifindex)
{
	struct caller_vpc *client;

	if (!flow || !wants_caller_address(flow))
		return 0;
	client = caller_vpc_of(flow->vpc_id);
	if (!client || !client->range)
		flow->nat_ip = 0;
	else if (flow->backend_node)
		flow->nat_ip = address_of_node(flow, client->range, flow->nat_ip);
	else
		flow->nat_ip = address_of_pod(client->range, ifindex);
	return flow->nat_ip ? 0 : DROP_NO_CALLER_ADDRESS;
}

/* Whether a new flow would get the caller address of this one. `nat_ip`: this node's SNAT address in the backend's VPC. */
static __always_inline int keeps_caller_address(const struct endpoint_flow_key *key, struct endpoint_flow *flow, __be32 nat_ip)
{
	struct caller_vpc *client = caller_vpc_of(flow->vpc_id);
	struct caller *holder;

	if (!client || client->range != (flow->nat_ip & bpf_htonl(~(CALLER_OFFSETS - 1))) || !wants_caller_address(flow))
		return 0;
	if (flow->backend_node)
		return flow->nat_ip == address_of_node(flow, client->range, nat_ip);
	holder = holder_of(flow->nat_ip);
	return holder && holder->ifindex == key->ifindex;
}

/* Record that the Pod with a caller address has sent a packet to a backend on its node. The lookup tells that backend,
 * and no other, about it. If the Pod has more recent backends than slots, the call is not recorded.
 */
GLOBAL int record_call(__be32 address, __u32 backend)
{
	struct caller *caller = holder_of(address);
	__u32 now_s = bpf_ktime_get_coarse_ns() / SECOND;

	if (!caller)
		return 0;
#pragma nounroll
	for (__u64 i = 0; i < CALLER_BACKENDS; i++) {
		__u64 *slot = &barrier_ptr(caller)->calls[i];
		__u64 old = *slot;

		if (!old || old >> 32 == backend || (__s32)(now_s - (__u32)old) > CALLER_RECENT_S) {
			*slot = (__u64)backend << 32 | now_s;
			break;
		}
	}
	return 0;
}

/* Return the VPC of a Pod if it is a provider with caller addresses, and `dst` may be one of them. */
static __always_inline struct caller_vpc *provider_for(const struct nic_value *nic, __be32 dst, const struct route_value *route)
{
	struct caller_vpc *provider;

	if (!is_caller_address(dst) || route->type == ROUTE_SERVICE)
		return 0;
	provider = caller_vpc_of(nic->vpc_id);
	return provider && provider->nat_subnet_id ? provider : 0;
}

/* Return the next hop for a caller address: the SNAT address of its node. 0: no other node has that address. */
static __always_inline __be32 node_of_caller(const struct caller_vpc *provider, __be32 ip)
{
	__u32 offset = bpf_ntohl(ip) % CALLER_OFFSETS;
	struct arp_key at = {.subnet_id = provider->nat_subnet_id, .ip = bpf_htonl(bpf_ntohl(provider->nat_base) + offset)};
	struct subnet_value *subnet = subnet_map.lookup(&at.subnet_id);
	struct arp_value *neighbour = arp_table.lookup(&at);

	/* Only a node's address has the MAC of the gateway. */
	if (offset >= CALLER_NODES || !subnet || !neighbour || !neighbour->node || !same_mac(neighbour->mac, subnet->gateway_mac))
		return 0;
	return at.ip;
}

#endif
