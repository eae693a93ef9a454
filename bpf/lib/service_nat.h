// SPDX-License-Identifier: (GPL-2.0 OR BSD-2-Clause)
/* VpcEndpoints and ClusterIPs: DNAT from an address to the backends of one Service, with SNAT.
 *
 * A new flow gets a backend and keeps it. Source and destination are replaced in both directions:
 *
 *   client:port → endpoint:port   becomes   nat_ip:nat_port → backend:port
 *
 * Flows are not scanned when an endpoint or a backend is removed. Instead, a flow whose epoch is not the current one is
 * revalidated at its next packet.
 */
#ifndef JUNEAU_SERVICE_NAT_H
#define JUNEAU_SERVICE_NAT_H

#include "callers.h"
#include "conntrack.h"
#include "flow_log.h"
#include "frame_actions.h"
#include "nat_gateway.h"
#include "lb.h"
#include "maps.h"
#include "nat.h"
#include "kernel_conntrack_quota.h"
#include "packet.h"
#include "policy.h"
#include "routes.h"
#include "virtual_service.h"

/* Find the counters of a NATGateway, or without one, of the flow's endpoint. */
static __always_inline struct endpoint_stats *stats_of(__u32 gateway, __u32 vpc_id, const struct endpoint_flow_key *flow)
{
	struct endpoint_key key = {.vpc_id = vpc_id, .ip = endpoint_address(flow)};

	return gateway ? gateway_stats_map.lookup(&gateway) : endpoint_stats_map.lookup(&key);
}

/* Look the counters up for each use. While a program holds the pointer, the verifier follows it once for each map. */
static __always_inline struct endpoint_stats *stats_of_route(const struct nic_value *nic, const struct route_value *route,
							     const struct endpoint_flow_key *flow)
{
	return stats_of(route->type == ROUTE_GATEWAY ? route->target : 0, nic->vpc_id, flow);
}

/* Whether the client's route table still routes the flow to its backend. */
static __always_inline int is_routed(const struct endpoint_flow_key *key, struct endpoint_flow *flow)
{
	struct nic_value *nic = nic_of(key->ifindex);
	struct subnet_value *subnet = nic ? subnet_map.lookup(&nic->subnet_id) : 0;
	struct route_value route;

	if (!subnet)
		return 0;
	route = find_route(subnet, key->endpoint_ip); /* in two steps, so that the port is not kept on the stack */
	route = route_for_port(route, subnet, key->endpoint_ip, key->endpoint_port, key->proto);
	return flow->gateway ? has_egress_route(barrier_ptr(flow), &route) : has_backend(nic, key, barrier_ptr(flow), &route);
}

/* Revalidate a flow after a change: is it still allowed, and does its backend still exist? Returns 0, DROP_NO_FLOW if
 * the flow has ended, or the drop reason of a policy denial. A denied flow is kept, and each of its packets is checked.
 */
static __always_inline int check_flow(const struct endpoint_flow_key *key, struct endpoint_flow *flow,
				      const struct plane_config *config)
{
	__u32 ifindex, node;
	__u32 epoch = config->epoch; /* before the maps are read: they may change meanwhile */
	int denied;

	if (!is_routed(key, flow))
		return DROP_NO_FLOW;
	ifindex = flow->backend_ifindex;
	node = flow->backend_node;
	if (resolve_backend(flow, config) != ifindex || flow->backend_node != node)
		return DROP_NO_FLOW; /* another Pod has the backend's address */
	denied = check_service_egress(key, barrier_ptr(flow));
	if (denied)
		flow->state &= ~FLOW_ANSWERED; /* its FIN is dropped too, so use the short timeout */
	else
		flow->epoch = epoch;
	return denied;
}

/* Give a new flow its Service and a backend. Returns 0, REFUSED, or the drop reason. */
static __always_inline int target_service(const struct nic_value *nic, const struct packet *packet,
					  const struct endpoint_flow_key *key, struct endpoint_flow *flow,
					  const struct route_value *route, const struct plane_config *config)
{
	struct endpoint_value *endpoint = find_endpoint(nic->vpc_id, key, route);
	struct service_value *service;
	struct backend_key at = {};

	if (!endpoint)
		return DROP_NO_ENDPOINT;
	flow->cluster_ip = endpoint->cluster_ip;
	at.service = service_key_of(key, flow, route);
	service = find_service(nic, key, &at.service);
	if (!service || (packet->proto == IPPROTO_TCP && !is_syn(packet)))
		return REFUSED;
	if (!packet->has_ports)
		return DROP_LOST_FRAGMENT;
	if (!service->slots)
		return REFUSED;
	return choose_backend(nic, key, flow, &at, service, flow->first_seen_ns);
}

/* Choose a backend, a source address and a port. Returns 0, REFUSED, or the drop reason. */
static __always_inline int open_flow(const struct nic_value *nic, const struct subnet_value *subnet,
				     const struct packet *packet, struct endpoint_flow_key *key,
				     const struct route_value *route, const struct plane_config *config, __u64 now)
{
	struct endpoint_flow *flow = new_flow();
	int problem, is_local;

	if (!flow)
		return DROP_NO_FLOW;
	flow->epoch = config->epoch;
	flow->vpc_id = nic->vpc_id;
	flow->first_seen_ns = flow->last_seen_ns = now;
	__builtin_memcpy(flow->client_ether, nic->mac, JUNEAU_MAC_LEN);
	__builtin_memcpy(flow->client_ether + JUNEAU_MAC_LEN, subnet->gateway_mac, JUNEAU_MAC_LEN);
	problem = route->type == ROUTE_GATEWAY ? target_gateway(packet, flow, route->target, config) :
						 target_service(nic, packet, key, flow, route, config);
	if (problem)
		return problem;
	flow = barrier_ptr(flow);
	if (is_at_limit(account_of(flow), config))
		return DROP_TOO_MANY_FLOWS;
	if (!resolve_backend(flow, config))
		return DROP_NO_BACKEND_LINK;
	problem = check_service_egress(key, barrier_ptr(flow));
	if (problem)
		return problem;
	problem = use_caller_address(key);
	if (problem)
		return problem;
	flow = barrier_ptr(flow);
	if (is_charged(nic, flow, config) && !has_conntrack_quota(flow, config))
		return DROP_CONNTRACK_QUOTA;
	is_local = nic->is_host ? keeps_client_address(key, flow) : flow->backend_vpc_id == nic->vpc_id;
	if (!allocate_port(key, flow, is_local))
		return DROP_NO_SOURCE_PORT;
	if (!add_flow(key, flow))
		return endpoint_flow_map.lookup(key) ? 0 : DROP_TOO_MANY_FLOWS;
	/* After the flow is added, or a sweep could treat it as ended. */
	if (is_charged(barrier_ptr(nic), barrier_ptr(flow), barrier_ptr(config)))
		charge_conntrack(key, barrier_ptr(flow));
	return 0;
}

static __always_inline void count_new_flow(struct endpoint_stats *stats, int problem)
{
	if (!problem)
		stats->connections += 1;
	else if (problem == REFUSED)
		stats->refused += 1;
	else if (problem == DROP_NO_SOURCE_PORT)
		stats->no_source_port += 1;
	else if (problem == DROP_TOO_MANY_FLOWS || problem == DROP_CONNTRACK_QUOTA)
		stats->too_many_flows += 1;
	else
		stats->dropped += 1;
}

/* Return a client's packet as the backend will see it. */
static __always_inline struct packet for_backend(const struct packet *packet, const struct endpoint_flow *flow)
{
	struct packet to = *packet;

	to.src = flow->nat_ip;
	to.dst = flow->backend_ip;
	to.src_port = flow->nat_port;
	to.dst_port = flow->backend_port;
	return to;
}

/* Returns 0 unless the backend is an isolated Pod of this node, and not the client itself. */
static __always_inline struct policy_nic *isolation_of_backend(const struct __sk_buff *skb, const struct endpoint_flow *flow)
{
	return flow->backend_node || flow->backend_ifindex == ifindex_of(skb) ? 0 : isolation_of(flow->backend_ifindex);
}

/* Send a client's packet through its flow. */
static __always_inline int to_backend(struct __sk_buff *skb, const struct nic_value *nic, struct iphdr *ip,
				      const struct packet *packet, struct endpoint_flow *flow,
				      struct endpoint_stats *stats, __u64 now, const struct plane_config *config)
{
	struct packet to = for_backend(packet, flow);

	/* The backend would lower its path MTU for all clients of this node, because they share one SNAT address. */
	if (packet->error == ICMP_TOO_BIG && flow->nat_ip != packet->src && !nic->is_host)
		return drop(DROP_TOO_BIG_OF_CLIENT);
	log_egress(skb, barrier_ptr(packet), barrier_ptr(flow));
	record_call(barrier_ptr(flow));
	if (!packet->error)
		track_request(flow, skb, packet, now);
	if (stats) {
		stats->packets += packets_in(skb);
		stats->bytes += bytes_in(skb);
	}
	translate(skb, barrier_ptr(ip), barrier_ptr(packet), &to, flow->backend_ether, config);
	if (flow->backend_ifindex == config->host_ifindex)
		return to_host(skb, config, PASS_TO_BACKEND);
	return to_neighbour(skb, flow->backend_subnet_id, flow->backend_ifindex, flow->backend_node, PASS_TO_BACKEND);
}

/* A shortcut for a datagram whose flow needs no check: no route is looked up. Returns NEXT for other packets. */
static __always_inline int to_known_backend(struct __sk_buff *skb, const struct nic_value *nic, struct iphdr *ip,
					    const struct packet *packet, const struct plane_config *config)
{
	struct endpoint_flow_key key = {};
	struct endpoint_flow *flow;
	__u64 now;

	if (packet->proto != IPPROTO_UDP || !is_unfragmented_l4(packet) || packet->problem ||
	    bpf_ntohs(packet->dst_port) >= ENDPOINT_LOCAL_PORT || ip->ttl <= 1)
		return NEXT;
	set_flow_key(&key, skb, packet);
	flow = endpoint_flow_map.lookup(&key);
	if (!flow || flow->epoch != config->epoch ||
	    !(nic->is_host || same_mac(destination_mac(ip), flow->client_ether + JUNEAU_MAC_LEN)))
		return NEXT;
	now = bpf_ktime_get_ns();
	if (flow->last_seen_ns + SECOND < now || isolation_of_backend(skb, flow))
		return NEXT;
	return to_backend(skb, nic, ip, packet, flow, stats_of(flow->gateway, nic->vpc_id, &key), now, config);
}

/* A packet to an address of an endpoint pool, to a ClusterIP, or through a NATGateway. */
static __always_inline int to_endpoint(struct __sk_buff *skb, const struct nic_value *nic, const struct subnet_value *subnet,
				       struct iphdr *ip, struct packet *packet, const struct route_value *route,
				       const struct plane_config *config)
{
	struct endpoint_flow_key key = {};
	struct endpoint_stats *stats;
	struct endpoint_flow *flow;
	struct policy_nic *backend;
	__u64 now = bpf_ktime_get_ns();
	int problem;

	if (packet->problem)
		return drop(packet->problem);
	if (ip->ttl <= 1)
		return drop(DROP_TTL_EXCEEDED);
	set_flow_key(&key, skb, packet);
	flow = endpoint_flow_map.lookup(&key);
	if (flow && (flow->epoch != config->epoch || flow->last_seen_ns + SECOND < now)) {
		problem = check_flow(&key, barrier_ptr(flow), config);
		if (problem == DROP_NO_FLOW || !has_port(&key, flow)) {
			stats = stats_of_route(nic, route, &key);
			if (stats)
				stats->ended += 1;
			remove_flow(&key, flow);
			flow = 0;
		} else if (problem && !is_syn(packet)) {
			return drop(problem);
		} else if (problem) { /* port reuse: the client may get another backend */
			remove_flow(&key, flow);
			flow = 0;
		}
	}
	if (flow && is_syn(packet) && (flow->state & FLOW_CLOSED)) { /* port reuse */
		remove_flow(&key, flow);
		flow = 0;
	}
	if (!flow) {
		if (packet->error)
			return drop(DROP_NO_FLOW);
		problem = open_flow(barrier_ptr(nic), subnet, barrier_ptr(packet), &key, route, barrier_ptr(config), now);
		stats = stats_of_route(barrier_ptr(nic), route, &key);
		if (stats)
			count_new_flow(stats, problem);
		if (problem == REFUSED)
			return to_tap(skb, nic->subnet_id, 0);
		if (problem) {
			log_and_drop(skb, nic, packet, problem);
			return is_denied_destination(problem) && is_unfragmented_l4(packet) ? reject(skb, nic->subnet_id) : TC_ACT_SHOT;
		}
		flow = endpoint_flow_map.lookup(&key);
		if (!flow)
			return drop(DROP_NO_FLOW);
	}
	backend = isolation_of_backend(skb, flow);
	if (backend) {
		struct packet to = for_backend(packet, flow);

		packet->has_host_client = flow->vpc_id == JUNEAU_DEFAULT_VPC;
		problem = check_policy(backend, flow->backend_ifindex, &to, INGRESS, config);
		if (problem)
			return drop(problem);
	}
	return to_backend(skb, nic, ip, packet, flow, stats_of(flow->gateway, nic->vpc_id, &key), now, config);
}

/* Reverse the NAT of a backend's reply, and send it to its client. Returns NEXT for other packets. `subnet`: the
 * sender's, or the overlay's. `node`: from which the packet came; 0: this one.
 */
static __always_inline int to_client(struct __sk_buff *skb, const struct subnet_value *subnet, __u32 node, struct iphdr *ip,
				     struct packet *packet, const struct plane_config *config)
{
	struct endpoint_flow_key key;
	struct endpoint_stats *stats;
	struct endpoint_flow *flow;
	struct packet to;
	int problem;

	if (packet->problem || !(may_be_reply(subnet, packet->dst, packet->dst_port) || is_caller_address(packet->dst)))
		return NEXT;
	flow = find_flow_by_reply(skb, subnet->vpc_id, node, packet, &key);
	if (!flow)
		return NEXT;
	packet->has_host_client = flow->vpc_id == JUNEAU_DEFAULT_VPC;
	problem = flow->epoch == config->epoch ? 0 : check_flow(&key, barrier_ptr(flow), config);
	/* A revoked download keeps its flow, by which the node finds the waiting client: removed_backend_reset.py. */
	if (problem == DROP_NO_FLOW && !(flow->gateway && key.proto == IPPROTO_TCP))
		remove_flow(&key, flow);
	if (!problem && !node && key.ifindex != ifindex_of(skb)) /* whether the backend still admits the flow */
		problem = check_policy(isolation_of(ifindex_of(skb)), ifindex_of(skb), packet, EGRESS, config);
	if (problem)
		return drop(problem);
	if (ip->ttl <= 1)
		return drop(DROP_TTL_EXCEEDED);
	if (!packet->error)
		track_reply(flow, skb, packet);
	log_egress_reply(skb, &key, barrier_ptr(flow));
	stats = stats_of(flow->gateway, flow->vpc_id, &key);
	if (stats) {
		stats->reply_packets += packets_in(skb);
		stats->reply_bytes += bytes_in(skb);
	}
	to.src = key.endpoint_ip;
	to.dst = key.client_ip;
	to.src_port = key.endpoint_port;
	to.dst_port = key.client_port;
	translate(skb, barrier_ptr(ip), barrier_ptr(packet), &to, flow->client_ether, config);
	if (key.ifindex == config->host_ifindex)
		return to_host(skb, config, PASS_TO_CLIENT);
	return to_pod(skb, key.ifindex, PASS_TO_CLIENT);
}

/* A packet to a SNAT address of the node without a flow entry: this address accepts no connections. */
static __always_inline int drop_without_flow(const struct packet *packet)
{
	return drop(packet->problem ? packet->problem : DROP_NO_FLOW);
}

#endif
