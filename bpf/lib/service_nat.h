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

#include "bandwidth.h"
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
#include "source_subnet.h"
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
GLOBAL int is_routed(const struct endpoint_flow_key *key, struct endpoint_flow *flow)
{
	struct nic_value *nic = key ? nic_of(key->ifindex) : 0;
	struct subnet_value *subnet = nic ? subnet_of(nic->subnet_id) : 0;
	struct route_value route;

	if (!subnet || !flow)
		return 0;
	route = find_route(subnet, key->endpoint_ip); /* in two steps, so that the port is not kept on the stack */
	route = route_for_port(route, subnet, key->endpoint_ip, key->endpoint_port, key->proto);
	return flow->gateway ? has_egress_route(barrier_ptr(flow), &route) : has_backend(nic, key, barrier_ptr(flow), &route);
}

/* Revalidate a flow after a change: is it still allowed, and does its backend still exist? Returns 0, DROP_NO_FLOW if
 * the flow has ended, or the drop reason of a policy denial. A denied flow is kept, and each of its packets is checked.
 */
GLOBAL int check_flow(const struct endpoint_flow_key *key, struct endpoint_flow *flow)
{
	struct plane_config *config = get_config();
	__u32 epoch, ifindex, node;
	int denied;

	if (!key || !flow || !config)
		return DROP_MALFORMED;

	epoch = config->epoch; /* before the maps are read: they may change meanwhile */
	if (!is_routed(key, flow) || has_backend_moved(flow))
		return DROP_NO_FLOW;
	ifindex = flow->backend_ifindex;
	node = flow->backend_node;
	if (resolve_backend(flow, config) != ifindex || flow->backend_node != node)
		return DROP_NO_FLOW; /* the interface to the host or to the holder was replaced */
	denied = check_service_egress(key, barrier_ptr(flow));
	if (denied)
		flow->state &= ~FLOW_ANSWERED; /* its FIN is dropped too, so use the short timeout */
	else
		flow->epoch = epoch;
	return denied;
}

/* Give a new flow its Service and a backend. Returns 0, REFUSED, or the drop reason. */
GLOBAL int target_service(const struct nic_value *nic, const struct packet *packet, const struct endpoint_flow_key *key,
			  struct endpoint_flow *flow, const struct route_value *route)
{
	struct endpoint_value *endpoint;
	struct service_value *service;
	struct backend_key at = {};

	if (!nic || !packet || !key || !flow || !route)
		return DROP_MALFORMED;

	endpoint = find_endpoint(nic->vpc_id, key, route);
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

/* Give the `new_flow` a source port, and store it within the quotas. Returns 0, or the drop reason. */
GLOBAL int store_flow(const struct nic_value *nic, const struct endpoint_flow_key *flow_key)
{
	struct endpoint_flow *flow = scratch_of(new_flow);
	struct plane_config *config = get_config();
	struct endpoint_flow_key key;
	int is_local;

	if (!nic || !flow_key || !flow || !config)
		return DROP_MALFORMED;
	if (is_charged(nic, flow, config) && !has_conntrack_quota(flow, config))
		return DROP_CONNTRACK_QUOTA;

	key = *flow_key;
	is_local = nic->is_host ? keeps_client_address(&key, flow) : flow->backend_vpc_id == nic->vpc_id;
	if (!allocate_port(&key, flow, is_local))
		return DROP_NO_SOURCE_PORT;
	if (!add_flow(&key, flow))
		return endpoint_flow_map.lookup(&key) ? 0 : DROP_TOO_MANY_FLOWS;

	/* After the flow is added, or a sweep could treat it as ended. */
	if (is_charged(nic, flow, config))
		charge_conntrack(&key, flow);
	return 0;
}

/* Fill in the `new_flow` with a backend and a source address. Returns 0, REFUSED, or the drop reason. */
GLOBAL int prepare_flow(const struct nic_value *nic, const struct subnet_value *subnet, const struct packet *packet,
			const struct endpoint_flow_key *key, const struct route_value *route)
{
	struct plane_config *config = get_config();
	struct endpoint_flow *flow = new_flow();
	int problem;

	if (!nic || !subnet || !packet || !key || !route || !config || !flow)
		return DROP_MALFORMED;

	flow->epoch = config->epoch;
	flow->vpc_id = nic->vpc_id;
	flow->first_seen_ns = flow->last_seen_ns = bpf_ktime_get_ns();
	__builtin_memcpy(flow->client_ether, nic->mac, JUNEAU_MAC_LEN);
	__builtin_memcpy(flow->client_ether + JUNEAU_MAC_LEN, subnet->gateway_mac, JUNEAU_MAC_LEN);
	problem = route->type == ROUTE_GATEWAY ? target_gateway(packet, flow, route->target, config) :
						 target_service(nic, packet, key, flow, route);
	if (problem)
		return problem;

	if (is_at_limit(account_of(flow), config))
		return DROP_TOO_MANY_FLOWS;
	if (!resolve_backend(flow, config))
		return is_tunnelled(barrier_ptr(flow)) ? DROP_EGRESS_ADDRESS : DROP_NO_BACKEND_LINK;
	problem = check_service_egress(key, flow);
	return problem ? problem : use_caller_address(flow, key->ifindex);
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

/* Returns 0 unless the backend is an isolated Pod of this node, and not the client itself. */
static __always_inline struct policy_nic *isolation_of_backend(const struct __sk_buff *skb, const struct endpoint_flow *flow)
{
	return flow->backend_node || flow->backend_ifindex == ifindex_of(skb) ? 0 : isolation_of(flow->backend_ifindex);
}

/* Check a client's packet as the backend will see it. Returns 0, or the drop reason. */
static __always_inline int check_backend_ingress(const struct __sk_buff *skb, struct packet *packet,
						 const struct endpoint_flow *flow)
{
	struct policy_nic *isolation = isolation_of_backend(skb, flow);
	struct packet translated;

	if (!isolation)
		return 0;
	packet->has_host_client = flow->vpc_id == JUNEAU_DEFAULT_VPC;
	translated = *packet;
	translated.src = flow->nat_ip;
	translated.dst = flow->backend_ip;
	translated.src_port = flow->nat_port;
	translated.dst_port = flow->backend_port;
	return check_isolated(isolation, flow->backend_ifindex, &translated, INGRESS);
}

/* For a translated packet to a backend on another node. After SNAT, its source says nothing about the client's Subnet. */
static __always_inline void tag_subnet_of_client(struct __sk_buff *skb, const struct endpoint_flow_key *key,
						 const struct endpoint_flow *flow)
{
	struct nic_value *nic;
	struct iphdr *ip;

	if (flow->backend_vpc_id != flow->vpc_id || flow->nat_ip != key->client_ip)
		return;
	nic = nic_of(key->ifindex);
	ip = ip_of(skb);
	if (nic && ip && ip->saddr == nic->ip)
		tag_source_subnet(ip, nic, flow->backend_subnet_id);
}

/* Send a client's packet through its flow. */
GLOBAL int to_backend(struct __sk_buff *skb, const struct packet *packet, const struct endpoint_flow_key *key,
		      struct endpoint_flow *flow, __u64 now)
{
	struct plane_config *config = get_config();
	struct iphdr *ip = ip_of(skb);
	struct endpoint_stats *stats;
	struct translation to;
	int problem;

	if (!packet || !key || !flow || !config || !ip)
		return drop(DROP_MALFORMED);
	if ((problem = police_flow(skb, config, key, flow, 0)))
		return drop(problem);

	log_egress(skb, packet, flow);
	if (is_caller_address(flow->nat_ip) && !flow->backend_node)
		record_call(flow->nat_ip, flow->backend_ifindex);
	if (!packet->error)
		track_request(flow, skb, packet, now);
	stats = stats_of(flow->gateway, flow->vpc_id, key);
	if (stats) {
		stats->packets += packets_in(skb);
		stats->bytes += bytes_in(skb);
	}

	to = (struct translation){flow->nat_ip, flow->backend_ip, flow->nat_port, flow->backend_port};
	translate(skb, ip, packet, &to, flow->backend_ether, config);
	if (flow->backend_ifindex == config->host_ifindex)
		return to_host(skb, config, PASS_TO_BACKEND);
	if (is_tunnelled(flow))
		return to_holder(skb, flow->backend_node);
	if (flow->backend_node)
		tag_subnet_of_client(skb, key, flow);
	return to_neighbour(skb, flow->backend_subnet_id, flow->backend_ifindex, flow->backend_node, PASS_TO_BACKEND);
}

/* Whether a client's next packet must `check_flow`: after a change, and after a pause. */
static __always_inline int needs_check(const struct endpoint_flow *flow, __u64 now)
{
	struct plane_config *config = get_config();

	return !config || flow->epoch != config->epoch || flow->last_seen_ns + SECOND < now;
}

static __always_inline int may_be_udp_request(const struct packet *packet)
{
	return packet->proto == IPPROTO_UDP && is_unfragmented_l4(packet) && !packet->problem &&
	       bpf_ntohs(packet->dst_port) < ENDPOINT_LOCAL_PORT;
}

/* A shortcut for a packet that `may_be_udp_request`: no route is looked up. Returns NEXT unless it has a flow that needs
 * no check.
 */
GLOBAL int to_known_backend(struct __sk_buff *skb, const struct nic_value *nic, const struct packet *packet)
{
	struct endpoint_flow_key key = {};
	struct iphdr *ip = ip_of(skb);
	struct endpoint_flow *flow;
	__u64 now;

	if (!nic || !packet || !ip || ip->ttl <= 1)
		return NEXT;

	set_flow_key(&key, skb, packet);
	flow = endpoint_flow_map.lookup(&key);
	if (!flow || !(nic->is_host || same_mac(destination_mac(ip), flow->client_ether + JUNEAU_MAC_LEN)))
		return NEXT;
	now = bpf_ktime_get_ns();
	if (needs_check(flow, now) || isolation_of_backend(skb, flow))
		return NEXT;
	return to_backend(skb, packet, &key, flow, now);
}

/* Returns 0 if a client's packet may use the flow, DROP_NO_FLOW if it needs a new one, or else the drop reason. */
static __always_inline int check_request(const struct nic_value *nic, const struct packet *packet,
					 const struct route_value *route, const struct endpoint_flow_key *key,
					 struct endpoint_flow *flow, __u64 now)
{
	struct endpoint_stats *stats;
	int problem = 0;

	if (needs_check(flow, now)) {
		problem = check_flow(key, flow);
		if (problem == DROP_NO_FLOW || !has_port(key, flow)) {
			stats = stats_of_route(nic, route, key);
			if (stats)
				stats->ended += 1;
			return DROP_NO_FLOW;
		}
	}
	/* Port reuse. After a denial, the client may get another backend. */
	return is_syn(packet) && (problem || (flow->state & FLOW_CLOSED)) ? DROP_NO_FLOW : problem;
}

/* Open a flow for the packet, and return NEXT. If that fails, refuse or drop the packet. */
static __always_inline int open_flow(struct __sk_buff *skb, const struct nic_value *nic, const struct subnet_value *subnet,
				     const struct packet *packet, const struct endpoint_flow_key *key,
				     const struct route_value *route)
{
	int problem = prepare_flow(nic, subnet, packet, key, route);
	struct endpoint_stats *stats;

	if (!problem)
		problem = store_flow(nic, key);
	stats = stats_of_route(nic, route, key);
	if (stats)
		count_new_flow(stats, problem);
	if (!problem)
		return NEXT;

	if (problem == REFUSED)
		return to_tap(skb, nic->subnet_id, 0);
	log_and_drop(skb, nic, packet, problem);
	return is_denied_destination(problem) && is_unfragmented_l4(packet) ? reject(skb, nic->subnet_id) : TC_ACT_SHOT;
}

/* A packet to an address of an endpoint pool, to a ClusterIP, or through a NATGateway. */
GLOBAL int to_endpoint(struct __sk_buff *skb, const struct nic_value *nic, const struct subnet_value *subnet,
		       struct packet *packet, const struct route_value *route)
{
	struct endpoint_flow_key key = {};
	struct iphdr *ip = ip_of(skb);
	struct endpoint_flow *flow;
	int problem, verdict;
	__u64 now = 0;

	if (!nic || !packet || !route || !ip)
		return drop(DROP_MALFORMED);
	if (packet->problem)
		return drop(packet->problem);
	if (ip->ttl <= 1)
		return drop(DROP_TTL_EXCEEDED);

	set_flow_key(&key, skb, packet);
	flow = endpoint_flow_map.lookup(&key);
	if (flow) {
		now = bpf_ktime_get_ns();
		problem = check_request(nic, packet, route, &key, flow, now);
		if (problem == DROP_NO_FLOW) {
			remove_flow(&key, flow);
			flow = 0;
		} else if (problem) {
			return drop(problem);
		}
	}

	if (!flow) {
		if (packet->error)
			return drop(DROP_NO_FLOW);
		if ((verdict = open_flow(skb, nic, subnet, packet, &key, route)) != NEXT)
			return verdict;
		flow = endpoint_flow_map.lookup(&key);
		if (!flow)
			return drop(DROP_NO_FLOW);
		now = flow->last_seen_ns;
	}

	problem = check_backend_ingress(skb, packet, flow);
	if (problem)
		return drop(problem);
	/* The backend would lower its path MTU for all clients of this node, because they share one SNAT address. */
	if (packet->error == ICMP_TOO_BIG && flow->nat_ip != packet->src && !nic->is_host)
		return drop(DROP_TOO_BIG_OF_CLIENT);
	return to_backend(skb, packet, &key, flow, now);
}

/* Whether the packet's destination allows it to be a reply from a backend. `subnet`: the sender's, or the overlay's. */
static __always_inline int may_be_reply(const struct subnet_value *subnet, const struct packet *packet)
{
	return !packet->problem && (packet->dst == subnet->nat_ip || packet->dst == bpf_htonl(GATEWAY_SOURCE) ||
				    bpf_ntohs(packet->dst_port) >= ENDPOINT_LOCAL_PORT || is_caller_address(packet->dst));
}

/* Send a backend's reply through its flow. */
GLOBAL int reverse_nat(struct __sk_buff *skb, const struct packet *packet, const struct endpoint_flow_key *key,
		       struct endpoint_flow *flow, const struct plane_config *config)
{
	struct iphdr *ip = ip_of(skb);
	struct endpoint_stats *stats;
	struct translation to;
	int problem;

	if (!packet || !key || !flow || !config || !ip)
		return drop(DROP_MALFORMED);
	if (ip->ttl <= 1)
		return drop(DROP_TTL_EXCEEDED);
	if ((problem = police_flow(skb, config, key, flow, 1)))
		return drop(problem);

	if (!packet->error)
		track_reply(flow, skb, packet);
	log_egress_reply(skb, key, flow);
	stats = stats_of(flow->gateway, flow->vpc_id, key);
	if (stats) {
		stats->reply_packets += packets_in(skb);
		stats->reply_bytes += bytes_in(skb);
	}

	to = (struct translation){key->endpoint_ip, key->client_ip, key->endpoint_port, key->client_port};
	translate(skb, ip, packet, &to, flow->client_ether, config);
	if (key->ifindex == config->host_ifindex)
		return to_host(skb, config, PASS_TO_CLIENT);
	return to_pod(skb, key->ifindex, PASS_TO_CLIENT);
}

/* Send a packet that `may_be_reply` to the client of its flow. Returns NEXT if it has none. `vpc_id` and `node`: from
 * which the packet came; this node is 0.
 */
GLOBAL int to_client(struct __sk_buff *skb, __u32 vpc_id, __u32 node, struct packet *packet)
{
	struct plane_config *config = get_config();
	struct endpoint_flow_key key;
	struct endpoint_flow *flow;
	int problem;

	if (!packet || !config)
		return drop(DROP_MALFORMED);
	flow = find_flow_by_reply(skb, vpc_id, node, packet, &key);
	if (!flow)
		return NEXT;

	packet->has_host_client = flow->vpc_id == JUNEAU_DEFAULT_VPC;
	/* A reply never removes a revoked flow. The node finds a waiting client by it (removed_backend_reset.py), and its route
	 * may be in the middle of being replaced. It ends with the client's next packet, or expires.
	 */
	problem = flow->epoch == config->epoch ? 0 : check_flow(&key, flow);
	if (!problem && !node && key.ifindex != ifindex_of(skb)) /* whether the backend still admits the flow */
		problem = check_policy(isolation_of(ifindex_of(skb)), ifindex_of(skb), packet, EGRESS);
	return problem ? drop(problem) : reverse_nat(skb, packet, &key, flow, config);
}

/* A packet to a SNAT address of the node without a flow entry: this address accepts no connections. */
static __always_inline int drop_without_flow(const struct packet *packet)
{
	return drop(packet->problem ? packet->problem : DROP_NO_FLOW);
}

#endif
