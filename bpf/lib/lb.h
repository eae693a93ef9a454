// SPDX-License-Identifier: (GPL-2.0 OR BSD-2-Clause)
/* Load balancing: finds the Service of an address, and selects the backend for a flow. */
#ifndef JUNEAU_LB_H
#define JUNEAU_LB_H

#include "callers.h"
#include "conntrack.h"
#include "egress_tunnel.h"
#include "maps.h"
#include "routes.h"

#define GOLDEN_RATIO 0x9e3779b97f4a7c15ull
#define LINK_LOCAL 0xa9fe /* 169.254.0.0/16 */

/* Return the endpoint address of a flow: for a load balancer, that of its node port. */
static __always_inline __be32 endpoint_address(const struct endpoint_flow_key *key)
{
	return key->endpoint_ip == bpf_htonl(NODE_PORT_BASE) ? bpf_htonl(NODE_PORT_BASE | bpf_ntohs(key->endpoint_port)) :
							       key->endpoint_ip;
}

static __always_inline int has_source_range(__be32 cluster_ip, __be32 client_ip)
{
	struct source_range_key range = {.prefix_len = 64, .cluster_ip = cluster_ip, .client_ip = client_ip};

	return !!source_range_map.lookup(&range);
}

/* loadBalancerSourceRanges. Every entry allows something, so one that is missing can only deny. */
static __always_inline int is_in_source_range(const struct endpoint_flow_key *key)
{
	__u32 node_port = bpf_ntohs(key->endpoint_port);
	__be32 *service = balancer_map.lookup(&node_port);

	return service && has_source_range(*service, key->client_ip);
}

/* Find the Service that a client in a VPC may reach with `flow`. `route`: the client's route to the destination. */
static __always_inline struct endpoint_value *find_endpoint(__u32 vpc_id, const struct endpoint_flow_key *flow,
							    const struct route_value *route)
{
	struct endpoint_key key = {.vpc_id = vpc_id, .ip = endpoint_address(flow)};
	struct endpoint_value *found;

	if (!is_service_route(route) || (flow->endpoint_ip == bpf_htonl(NODE_PORT_BASE) && !is_in_source_range(flow)))
		return 0;
	if (route->type == ROUTE_BALANCER)
		key.ip = bpf_htonl(NODE_PORT_BASE | route->target);
	found = endpoint_map.lookup(&key);
	if (found || route->type != ROUTE_SERVICE || !route->target)
		return found;
	key.vpc_id = 0;
	return endpoint_map.lookup(&key);
}

/* Return the port of its Service that a flow reaches. `route`: the client's. */
static __always_inline struct service_key service_key_of(const struct endpoint_flow_key *key, const struct endpoint_flow *flow,
							 const struct route_value *route)
{
	return (struct service_key){.cluster_ip = flow->cluster_ip,
				    .port = route->type == ROUTE_BALANCER ? bpf_htons(route->target) : key->endpoint_port,
				    .proto = key->proto};
}

/* Find the backends for a new flow, and set `port->is_local` if they are those of externalTrafficPolicy Local.
 *
 * Clients in the cluster are DNATed by their own node, so no load balancer can steer them to a node with backends.
 * If this one has none, they get those of other nodes.
 */
static __always_inline struct service_value *find_service(const struct nic_value *nic, const struct endpoint_flow_key *key,
							  struct service_key *port)
{
	struct service_value *local;

	if (nic->is_host) {
		port->is_local = 1;
		local = service_map.lookup(port);
		if (local && (local->slots || !has_source_range(port->cluster_ip, key->client_ip)))
			return local;
		port->is_local = 0;
	}
	return service_map.lookup(port);
}

/* Whether an address is external for the Pods of a Subnet: not that of a Pod, a Service, an endpoint or a
 * node that they can reach, and no caller address. So no selector matches it (`class_of_peer`).
 */
static __always_inline int is_external(__u32 subnet_id, const struct subnet_value *subnet, __be32 ip)
{
	struct arp_key neighbour = {.subnet_id = subnet_id, .ip = ip};
	__u32 type;

	if (bpf_ntohl(ip) >> 16 == LINK_LOCAL || is_caller_address(ip) || arp_table.lookup(&neighbour))
		return 0;
	type = find_route(subnet, ip).type;
	return !type || type == ROUTE_GATEWAY || type == ROUTE_BLACKHOLE;
}

/* Whether the backend is local according to arp_table, because an EndpointSlice may name the wrong node. Only
 * this node can reverse the DNAT of the replies.
 */
static __always_inline int is_on_this_node(const struct endpoint_flow *flow)
{
	struct arp_key at = {.subnet_id = flow->backend_subnet_id, .ip = flow->backend_ip};
	struct arp_value *pod = arp_table.lookup(&at);

	return pod && !pod->node;
}

/* Whether the backend of a flow from the host network sees the client's address. */
static __always_inline int keeps_client_address(const struct endpoint_flow_key *key, const struct endpoint_flow *flow)
{
	return flow->nat_ip == key->client_ip && flow->backend_vpc_id != JUNEAU_DEFAULT_VPC;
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

/* Select a backend of `at->service` for a new flow, and the SNAT address. Returns 0, or the drop reason. */
static __always_inline int choose_backend(const struct nic_value *nic, const struct endpoint_flow_key *key,
					  struct endpoint_flow *flow, struct backend_key *at,
					  const struct service_value *service, __u64 now)
{
	struct backend_value *backend = pick_backend(at, service, nic->vpc_id, key->client_ip, now);
	struct subnet_value *subnet;

	if (!backend) /* the node is replacing it at this moment: the client retransmits */
		return DROP_NO_BACKEND_LINK;
	flow->backend_vpc_id = backend->vpc_id;
	flow->backend_subnet_id = backend->subnet_id;
	flow->backend_ip = at->at.ip;
	flow->backend_port = at->at.port;
	subnet = subnet_map.lookup(&backend->subnet_id);
	if (!subnet)
		return DROP_UNKNOWN_SUBNET;
	flow->nat_ip = subnet->nat_ip;
	/* Inside a VPC the client's address is kept. Hairpin traffic is SNATed to the endpoint's address. */
	if (backend->vpc_id == nic->vpc_id && !nic->is_host)
		flow->nat_ip = key->client_ip == at->at.ip ? key->endpoint_ip : key->client_ip;
	else if (at->service.is_local && is_on_this_node(flow) && is_external(flow->backend_subnet_id, subnet, key->client_ip))
		flow->nat_ip = key->client_ip;
	return flow->nat_ip ? 0 : DROP_NO_SOURCE;
}

/* Whether the flow's address still maps to its Service, and that still has the backend. `route`: the client's. */
static __always_inline int has_backend(const struct nic_value *nic, const struct endpoint_flow_key *key,
				       struct endpoint_flow *flow, const struct route_value *route)
{
	struct backend_key at = {.service = service_key_of(key, flow, route),
				 .at = {.ip = flow->backend_ip, .port = flow->backend_port}};
	struct endpoint_value *endpoint = find_endpoint(flow->vpc_id, key, route);
	struct backend_value *backend;
	struct subnet_value *backend_subnet;

	if (!endpoint || endpoint->cluster_ip != flow->cluster_ip)
		return 0;
	backend = backend_map.lookup(&at);
	if (!backend || (backend->ready == BACKEND_NOT_READY && key->proto != IPPROTO_TCP))
		return 0;
	if (backend->subnet_id != flow->backend_subnet_id) /* the Service is in another VPC now, with the same addresses */
		return 0;
	/* The node's former SNAT address may belong to a Pod by now. */
	backend_subnet = subnet_of(flow->backend_subnet_id);
	if (!backend_subnet)
		return 0;
	if (has_caller_address(flow))
		return keeps_caller_address(key, flow, backend_subnet->nat_ip);
	/* When a Service turns on caller addresses, connections go on, but a UDP flow might never end by itself. */
	if (flow->nat_ip == backend_subnet->nat_ip)
		return key->proto == IPPROTO_TCP || !wants_caller_address(flow);
	if (nic->is_host) /* an external client's address may also belong to a Pod by now */
		return keeps_client_address(key, flow) && is_external(flow->backend_subnet_id, backend_subnet, key->client_ip);
	return flow->nat_ip == key->client_ip || flow->nat_ip == key->endpoint_ip;
}

/* Whether the address of a backend in a Subnet belongs to another Pod now, or to none. Ask this before `resolve_backend`,
 * which would point the flow to that Pod.
 */
GLOBAL int has_backend_moved(const struct endpoint_flow *flow)
{
	struct arp_value *pod;
	struct arp_key at;

	if (!flow || flow->backend_vpc_id == JUNEAU_DEFAULT_VPC)
		return 0;
	at = (struct arp_key){.subnet_id = flow->backend_subnet_id, .ip = flow->backend_ip};
	pod = arp_table.lookup(&at);
	return !pod || pod->ifindex != flow->backend_ifindex || pod->node != flow->backend_node;
}

/* Find the interface, the node and the Ethernet addresses for the backend. Returns 0 if it is not connected. */
static __always_inline int resolve_backend(struct endpoint_flow *flow, const struct plane_config *config)
{
	struct arp_key at = {.subnet_id = flow->backend_subnet_id, .ip = flow->backend_ip};
	struct subnet_value *subnet = subnet_of(flow->backend_subnet_id);
	struct arp_value *pod;

	if (!subnet)
		return is_tunnelled(barrier_ptr(flow)) ? resolve_holder(flow) : 0;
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
