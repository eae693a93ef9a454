// SPDX-License-Identifier: (GPL-2.0 OR BSD-2-Clause)
/* Load balancing: finds the Service of an address, and selects the backend for a flow. */
#ifndef JUNEAU_LB_H
#define JUNEAU_LB_H

#include "conntrack.h"
#include "maps.h"
#include "routes.h"

#define GOLDEN_RATIO 0x9e3779b97f4a7c15ull

/* Return the endpoint address of a flow: for a load balancer, that of its node port. */
static __always_inline __be32 endpoint_address(const struct endpoint_flow_key *key)
{
	return key->endpoint_ip == bpf_htonl(NODE_PORT_BASE) ? bpf_htonl(NODE_PORT_BASE | bpf_ntohs(key->endpoint_port)) :
							       key->endpoint_ip;
}

/* loadBalancerSourceRanges. Every entry allows something, so one that is missing can only deny. */
static __always_inline int is_in_source_range(const struct endpoint_flow_key *key)
{
	struct source_range_key range = {.prefix_len = 64, .client_ip = key->client_ip};
	__u32 node_port = bpf_ntohs(key->endpoint_port);
	__be32 *service = balancer_map.lookup(&node_port);

	if (!service)
		return 0;
	range.cluster_ip = *service;
	return !!source_range_map.lookup(&range);
}

/* Find the Service that a client in a VPC may reach with `flow`. `route`: the client's route to the destination. */
static __always_inline struct endpoint_value *find_endpoint(__u32 vpc_id, const struct endpoint_flow_key *flow,
							    const struct route_value *route)
{
	struct endpoint_key key = {.vpc_id = vpc_id, .ip = endpoint_address(flow)};
	struct endpoint_value *found;

	if (!is_service_route(route) || (flow->endpoint_ip == bpf_htonl(NODE_PORT_BASE) && !is_in_source_range(flow)))
		return 0;
	found = endpoint_map.lookup(&key);
	if (found || !route->target)
		return found;
	key.vpc_id = 0;
	return endpoint_map.lookup(&key);
}

static __always_inline struct service_value *find_service(const struct endpoint_flow_key *key, __be32 cluster_ip)
{
	struct service_key port = {.cluster_ip = cluster_ip, .port = key->endpoint_port, .proto = key->proto};

	return service_map.lookup(&port);
}

/* Multiplicative hashing. With a single round, neighbouring ports and VPCs would get related backends. */
static __always_inline __u32 hash_of_client(const struct affinity_key *client)
{
	__u64 addresses = (__u64)client->service.cluster_ip << 32 | bpf_ntohl(client->client_ip);
	__u64 rest = (__u64)client->vpc_id << 32 | client->service.proto << 16 | client->service.port;
	__u64 hash = (addresses * GOLDEN_RATIO + rest) * GOLDEN_RATIO;

	return (hash ^ hash >> 32) * GOLDEN_RATIO >> 32;
}

/* Set `key->at` to the client's last backend if the Service has affinity, or else to any ready one.
 *
 * Other VPCs can evict entries of affinity_map. So a client without one gets its backend by a hash: the same as before,
 * while the ready backends are the same.
 */
static __always_inline struct backend_value *pick_backend(struct backend_key *key, const struct service_value *service,
							  __u32 vpc_id, __be32 client_ip, __u64 now)
{
	struct affinity_key client = {.vpc_id = vpc_id, .client_ip = client_ip, .service = key->service};
	struct slot_key slot = {.service = key->service};
	struct affinity_value used = {}, *last = 0;
	struct backend_value *backend;
	struct backend_address *at;

	if (service->affinity_s) {
		last = affinity_map.lookup(&client);
		if (last && now < last->last_used_ns + service->affinity_s * SECOND) {
			key->at = last->at;
			backend = backend_map.lookup(key);
			if (backend && backend->ready == BACKEND_READY) {
				last->last_used_ns = now;
				return backend;
			}
		}
	}
	slot.slot = (service->affinity_s && !last ? hash_of_client(&client) : bpf_get_prandom_u32()) % service->slots;
	at = slot_map.lookup(&slot);
	if (!at)
		return 0;
	key->at = *at;
	if (service->affinity_s) {
		used.at = *at;
		used.last_used_ns = now;
		affinity_map.update(&client, &used);
	}
	return backend_map.lookup(key);
}

/* Select a backend of its Service for a new flow, and the SNAT address. Returns 0, or the drop reason.
 */
static __always_inline int choose_backend(const struct nic_value *nic, const struct endpoint_flow_key *key,
					  struct endpoint_flow *flow, const struct service_value *service, __u64 now)
{
	struct backend_key at = {
		.service = {.cluster_ip = flow->cluster_ip, .port = key->endpoint_port, .proto = key->proto}};
	struct backend_value *backend = pick_backend(&at, service, nic->vpc_id, key->client_ip, now);
	struct subnet_value *subnet;

	if (!backend) /* the node is replacing it at this moment: the client retransmits */
		return DROP_NO_BACKEND_LINK;
	flow->backend_vpc_id = backend->vpc_id;
	flow->backend_subnet_id = backend->subnet_id;
	flow->backend_ip = at.at.ip;
	flow->backend_port = at.at.port;
	subnet = subnet_map.lookup(&backend->subnet_id);
	if (!subnet)
		return DROP_UNKNOWN_SUBNET;
	flow->nat_ip = subnet->nat_ip;
	/* Inside a VPC the client's address is kept. Hairpin traffic is SNATed to the endpoint's address. */
	if (backend->vpc_id == nic->vpc_id && !nic->is_host)
		flow->nat_ip = key->client_ip == at.at.ip ? key->endpoint_ip : key->client_ip;
	return flow->nat_ip ? 0 : DROP_NO_SOURCE;
}

/* Whether the flow's address still maps to its Service, and that still has the backend. `route`: the client's. */
static __always_inline int has_backend(const struct endpoint_flow_key *key, struct endpoint_flow *flow,
				       const struct route_value *route)
{
	struct backend_key at = {
		.service = {.cluster_ip = flow->cluster_ip, .port = key->endpoint_port, .proto = key->proto},
		.at = {.ip = flow->backend_ip, .port = flow->backend_port}};
	struct endpoint_value *endpoint = find_endpoint(flow->vpc_id, key, route);
	struct backend_value *backend;
	struct subnet_value *backend_subnet;

	if (!endpoint || endpoint->cluster_ip != flow->cluster_ip)
		return 0;
	backend = backend_map.lookup(&at);
	if (!backend || (backend->ready == BACKEND_NOT_READY && key->proto != IPPROTO_TCP))
		return 0;
	/* The node's former SNAT address may belong to a Pod by now. */
	backend_subnet = subnet_map.lookup(&flow->backend_subnet_id);
	return backend_subnet &&
	       (flow->nat_ip == backend_subnet->nat_ip || flow->nat_ip == key->client_ip || flow->nat_ip == key->endpoint_ip);
}

/* Find the interface, the node and the Ethernet addresses for the backend. Returns 0 if it is not connected. */
static __always_inline int resolve_backend(struct endpoint_flow *flow, const struct plane_config *config)
{
	struct arp_key at = {.subnet_id = flow->backend_subnet_id, .ip = flow->backend_ip};
	struct subnet_value *subnet = subnet_map.lookup(&flow->backend_subnet_id);
	struct arp_value *pod;

	if (!subnet)
		return 0;
	__builtin_memcpy(flow->backend_ether + JUNEAU_MAC_LEN, subnet->gateway_mac, JUNEAU_MAC_LEN);
	if (flow->backend_vpc_id == JUNEAU_DEFAULT_VPC) {
		__builtin_memcpy(flow->backend_ether, config->host_mac, JUNEAU_MAC_LEN);
		flow->backend_ifindex = config->host_ifindex;
		flow->backend_node = 0;
		return config->host_ifindex;
	}
	pod = arp_table.lookup(&at);
	if (!pod)
		return 0;
	__builtin_memcpy(flow->backend_ether, pod->mac, JUNEAU_MAC_LEN);
	flow->backend_ifindex = pod->ifindex;
	flow->backend_node = pod->node;
	return pod->ifindex;
}

#endif
