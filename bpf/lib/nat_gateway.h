// SPDX-License-Identifier: (GPL-2.0 OR BSD-2-Clause)
/* NATGateways: a flow to an external server is a flow to an endpoint whose backend is its own destination.
 *
 *   client:port → server:port   becomes   GATEWAY_SOURCE:nat_port → server:port
 *
 * It goes to the node's kernel, whose nftables rules check it again and SNAT it to the node's address.
 *
 * gateway_map holds tables of destinations, in which ROUTE_GATEWAY means allowed. A destination must be allowed in the
 * table of its gateway, and in GATEWAY_NEVER. A destination without an entry is denied, so a table that is not written
 * yet fails closed. A gateway with allowedDomains has ROUTE_BY_NAME instead, which also needs a grant: name_grants.h.
 *
 * A gateway with an egress address sends to the node that has it instead: egress_tunnel.h. The address is in the entry that
 * allows the destination, so no packet is allowed without it.
 */
#ifndef JUNEAU_NAT_GATEWAY_H
#define JUNEAU_NAT_GATEWAY_H

#include "frame_actions.h"
#include "maps.h"
#include "name_grants.h"
#include "packet.h"

static __always_inline struct route_value *find_destination(__u32 table_id, __be32 dst)
{
	struct route_key to = {.prefix_len = 64, .table_id = table_id, .dst = dst};

	return gateway_map.lookup(&to);
}

/* Returns 0 if the gateway allows `dst`, or else the drop reason. A name can override only DROP_GATEWAY_DOMAIN. `address` is
 * set to the gateway's egress address, or to 0 for that of the node.
 */
static __always_inline int check_destination(__u32 gateway, __be32 dst, __u32 *address)
{
	struct route_value *entry = find_destination(GATEWAY_NEVER, dst);

	if (!entry)
		return DROP_GATEWAY_NOT_READY;
	if (entry->type != ROUTE_GATEWAY)
		return DROP_GATEWAY_FORBIDDEN;

	entry = find_destination(gateway, dst);
	if (!entry)
		return DROP_GATEWAY_NOT_READY;
	*address = entry->target;
	if (entry->type == ROUTE_BY_NAME || entry->type == ROUTE_BY_NAME_FROM_ADDRESS)
		return DROP_GATEWAY_DOMAIN;
	return entry->type == ROUTE_GATEWAY || entry->type == ROUTE_FROM_ADDRESS ? 0 : DROP_GATEWAY_PRIVATE;
}

/* As `gateway_rule_id` in juneau/model/name_grants.py. An echo request has the port 0, which no rule has. */
static __always_inline __u64 gateway_rule(__u32 gateway, __be16 port)
{
	return (__u64)gateway << 16 | bpf_ntohs(port);
}

/* Whether the flow's gateway lists its pattern, or another one for its server, which the flow then gets. */
static __always_inline int has_listed_pattern(struct endpoint_flow *flow)
{
	__u32 other;

	if (lists_pattern(gateway_rule(flow->gateway, flow->backend_port), flow->cluster_ip))
		return 1;
	other = other_pattern(flow->vpc_id, flow->backend_ip, gateway_rule(flow->gateway, flow->backend_port));
	if (other)
		flow->cluster_ip = other;
	return !!other;
}

/* Returns 0 if a grant allows the new flow, which then gets its pattern, or else the drop reason. */
static __always_inline int check_grant(struct endpoint_flow *flow)
{
	struct name_grant *grant = find_grant(flow->vpc_id, gateway_rule(flow->gateway, flow->backend_port), flow->backend_ip);

	if (!grant)
		return DROP_GATEWAY_DOMAIN;
	flow->cluster_ip = grant->pattern;
	if (!has_listed_pattern(flow))
		return DROP_GATEWAY_DOMAIN;
	if (grant->until_ns <= flow->first_seen_ns)
		return DROP_GATEWAY_EXPIRED;
	grant->name |= GRANT_USED;
	return 0;
}

/* Send a new flow through a gateway. Returns 0, REFUSED, or the drop reason. */
static __always_inline int target_gateway(const struct packet *packet, struct endpoint_flow *flow, __u32 gateway,
				       const struct plane_config *config)
{
	int problem = check_destination(gateway, packet->dst, &barrier_ptr(flow)->backend_node);
	struct nic_value *host;

	flow->gateway = gateway;
	flow->backend_ip = packet->dst;
	flow->backend_port = packet->dst_port;
	if (problem == DROP_GATEWAY_DOMAIN)
		problem = check_grant(flow);
	if (problem)
		return problem;
	/* Only ports distinguish the flows of different Pods. An echo request has its identifier; an echo reply opens no
	 * flow. */
	if (packet->proto != IPPROTO_TCP && packet->proto != IPPROTO_UDP &&
	    !(packet->proto == IPPROTO_ICMP && packet->has_ports && !packet->dst_port))
		return DROP_GATEWAY_PROTOCOL;
	if (packet->proto == IPPROTO_TCP && !is_syn(packet))
		return REFUSED;
	if (!packet->has_ports)
		return DROP_LOST_FRAGMENT;
	host = nic_of(config->host_ifindex);
	if (!host)
		return DROP_GATEWAY_NOT_READY;
	flow->name = name_id(flow->vpc_id, packet->dst);
	flow->backend_vpc_id = JUNEAU_DEFAULT_VPC;
	flow->backend_subnet_id = barrier_ptr(flow)->backend_node ? EGRESS_VNI : host->subnet_id;
	flow->nat_ip = bpf_htonl(GATEWAY_SOURCE);
	return 0;
}

/* Whether a drop reason is the gateway's verdict on the destination, which no retransmission changes. */
static __always_inline int is_denied_destination(int reason)
{
	return reason == DROP_GATEWAY_DOMAIN || reason == DROP_GATEWAY_EXPIRED || reason == DROP_GATEWAY_PRIVATE ||
	       reason == DROP_GATEWAY_FORBIDDEN;
}

/* Whether the client still has an egress route to the flow's server, possibly through another gateway. */
static __always_inline int has_egress_route(struct endpoint_flow *flow, const struct route_value *route)
{
	__u32 address = 0;
	int problem;

	if (route->type != ROUTE_GATEWAY)
		return 0;
	flow->gateway = route->target;
	problem = check_destination(flow->gateway, flow->backend_ip, &address);
	if (address != flow->backend_node) /* the server knows the flow by its source */
		return 0;
	return problem == DROP_GATEWAY_DOMAIN ? has_listed_pattern(flow) : !problem;
}

#endif
