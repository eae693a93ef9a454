// SPDX-License-Identifier: (GPL-2.0 OR BSD-2-Clause)
/* The holder of an egress address relays the flows that arrive through egress_tunnel.h. It opens a second flow for each,
 * whose client is the Pod's node:
 *
 *   GATEWAY_SOURCE:port → server:port   becomes   egress source:port → server:port
 *
 * An egress source is a link-local address that stands for one egress address, to which nftables SNATs it.
 */
#ifndef JUNEAU_EGRESS_RELAY_H
#define JUNEAU_EGRESS_RELAY_H

#include "bandwidth.h"
#include "egress_tunnel.h"
#include "service_nat.h"

/* Returns 0 if the address of a relayed flow has been taken from its VPC, or has another source by now. */
static __always_inline struct egress_value *egress_of_relayed(const struct endpoint_flow_key *key,
							      const struct endpoint_flow *flow)
{
	struct egress_value *egress = egress_of((void *)flow->client_ether);

	return egress && egress->source == key->ifindex ? egress : 0;
}

/* Whether the client of any flow still exists: its Pod's interface, or the egress address of a relayed one. */
GLOBAL int has_client(const struct endpoint_flow_key *key, const struct endpoint_flow *flow)
{
	if (!key || !flow)
		return 0;
	if (is_egress_source(key->ifindex))
		return !!egress_of_relayed(key, flow);
	return !!nic_of(key->ifindex);
}

/* Returns 0, or the drop reason. If the Pod's `node` is this one, its own flow polices the packet. */
static __always_inline int police_relayed(struct __sk_buff *skb, const struct egress_value *egress, __u32 node,
					  enum link_direction direction)
{
	return node == egress->own_node ? 0 : police(skb, egress->vpc_id, NO_POD, direction);
}

/* Keep the port that the Pod's node has chosen, if it is free. Then a connection can survive a move of the address. */
static __always_inline int keep_port(struct endpoint_flow_key *key, struct endpoint_flow *flow)
{
	struct endpoint_reply_key reply = {};

	set_reply_key(&reply, flow, key->proto);
	reply.nat_port = key->client_port;
	if (is_conntrack_ending(&reply) || endpoint_reply_map.insert(&reply, key))
		return 0;
	flow->nat_port = key->client_port;
	return 1;
}

/* Open a relayed flow within the quotas of its VPC. Returns 0, or the drop reason. */
GLOBAL int open_relayed(const struct endpoint_flow_key *flow_key, const struct egress_stamp *stamp, __u32 vpc_id)
{
	struct plane_config *config = get_config();
	struct endpoint_flow *flow = new_flow();
	struct endpoint_flow_key key;

	if (!flow_key || !stamp || !config || !flow)
		return DROP_MALFORMED;

	key = *flow_key;
	flow->vpc_id = vpc_id;
	flow->first_seen_ns = flow->last_seen_ns = bpf_ktime_get_ns();
	flow->backend_vpc_id = JUNEAU_DEFAULT_VPC;
	flow->backend_subnet_id = EGRESS_VNI;
	flow->backend_ip = key.endpoint_ip;
	flow->backend_port = key.endpoint_port;
	flow->nat_ip = bpf_htonl(key.ifindex);
	*(struct egress_stamp *)flow->client_ether = *stamp;
	__builtin_memcpy(flow->backend_ether, config->host_mac, JUNEAU_MAC_LEN);

	if (is_at_limit(vpc_id, config))
		return DROP_TOO_MANY_FLOWS;
	if (config->max_conntrack && !has_conntrack_quota(flow, config))
		return DROP_CONNTRACK_QUOTA;
	if (!keep_port(&key, flow) && !allocate_port(&key, flow, 0))
		return DROP_NO_SOURCE_PORT;

	if (add_flow(&key, flow) && config->max_conntrack)
		charge_conntrack(&key, flow);
	return 0;
}

/* Pass a packet of a relayed flow to the node's kernel. */
GLOBAL int relay_to_server(struct __sk_buff *skb, const struct packet *packet, struct endpoint_flow *flow)
{
	struct plane_config *config = get_config();
	struct iphdr *ip = ip_of(skb);
	struct translation to;

	if (!packet || !flow || !config || !ip)
		return drop(DROP_MALFORMED);
	if (ip->ttl <= 1)
		return drop(DROP_TTL_EXCEEDED);

	flow->backend_ifindex = config->host_ifindex; /* for each packet: the link may have been made again */
	if (!packet->error)
		track_request(flow, skb, packet, bpf_ktime_get_ns());
	to = (struct translation){flow->nat_ip, flow->backend_ip, flow->nat_port, flow->backend_port};
	translate(skb, ip, packet, &to, flow->backend_ether, config);

	/* Our nftables table clears the mark. Without the table, an ip rule drops the packet, which the cluster's own rules
	 * would masquerade.
	 */
	skb->mark = EGRESS_MARK;
	return to_host(skb, config, PASS_TO_BACKEND);
}

/* Relay a packet that the Pod's `node` has sent. */
static __always_inline int relay_request(struct __sk_buff *skb, const struct packet *packet, __u32 node,
					 const struct egress_stamp *stamp, const struct egress_value *egress)
{
	struct endpoint_flow_key key = {};
	struct endpoint_flow *flow;
	int problem = police_relayed(skb, egress, node, LINK_EGRESS);

	if (problem)
		return drop(problem);

	set_flow_key(&key, skb, packet);
	key.ifindex = egress->source;
	key.client_ip = bpf_htonl(node);
	flow = endpoint_flow_map.lookup(&key);

	/* The Pod's node reuses a port without telling the holder that its flow has ended. */
	if (flow && ((is_syn(packet) && (flow->state & (FLOW_ANSWERED | FLOW_CLOSED))) || !has_client(&key, flow))) {
		remove_flow(&key, flow);
		flow = 0;
	}

	/* Not only a SYN opens a flow: the address may have moved here in the middle of a connection. */
	if (!flow && packet->has_ports) {
		problem = open_relayed(&key, stamp, egress->vpc_id);
		if (problem)
			return drop(problem);
		flow = endpoint_flow_map.lookup(&key);
	}
	return flow ? relay_to_server(skb, packet, flow) : drop(DROP_NO_FLOW);
}

/* Send a server's reply, which the kernel has addressed to an egress source, to the Pod's node. */
GLOBAL int relay_reply(struct __sk_buff *skb, const struct packet *packet)
{
	struct plane_config *config = get_config();
	struct iphdr *ip = ip_of(skb);
	struct endpoint_flow_key key;
	struct egress_value *egress;
	struct endpoint_flow *flow;
	struct translation to;
	int problem;

	if (!packet || !config || !ip)
		return drop(DROP_MALFORMED);
	if (ip->ttl <= 1)
		return drop(DROP_TTL_EXCEEDED);

	flow = find_flow_by_reply(skb, JUNEAU_DEFAULT_VPC, 0, packet, &key);
	if (!flow || packet->problem)
		return drop_without_flow(packet);
	egress = egress_of_relayed(&key, flow);
	if (!egress)
		return drop(DROP_EGRESS_ADDRESS);
	problem = police_relayed(skb, egress, bpf_ntohl(key.client_ip), LINK_INGRESS);
	if (problem)
		return drop(problem);

	if (!packet->error)
		track_reply(flow, skb, packet);
	to = (struct translation){key.endpoint_ip, bpf_htonl(GATEWAY_SOURCE), key.endpoint_port, key.client_port};
	translate(skb, ip, packet, &to, flow->client_ether, config);
	return to_egress_tunnel(skb, egress, bpf_ntohl(key.client_ip), PASS_TO_CLIENT);
}

/* The `sender` of a fragment_key. All nodes and VPCs send from GATEWAY_SOURCE, so it must tell them apart. */
static __always_inline __u32 sender_in_tunnel(__u32 node, const struct egress_value *egress)
{
	return FROM_EGRESS_TUNNEL | (egress->source % EGRESS_SOURCES) << 23 | (node & 0x7fffff);
}

/* Check a packet that `node` has sent through the tunnel, and relay it. Returns NEXT for a reply to a Pod of this node. */
GLOBAL int receive_tunnelled(struct __sk_buff *skb, __u32 node, struct packet *packet)
{
	struct iphdr *ip = find_ipv4(skb);
	struct egress_value *egress;
	struct egress_stamp stamp;

	if (!ip || !packet || bpf_skb_load_bytes(skb, 0, &stamp, sizeof(stamp)))
		return drop(DROP_MALFORMED);
	egress = egress_of(&stamp);
	if (!egress)
		return drop(DROP_EGRESS_ADDRESS);
	if (node != egress->own_node && !node_map.lookup(&node))
		return drop(DROP_UNKNOWN_NODE);

	read_packet(skb, sender_in_tunnel(node, egress), ip, barrier_ptr(packet));
	if (packet->problem)
		return drop(packet->problem);
	if (packet->dst == bpf_htonl(GATEWAY_SOURCE))
		return NEXT;
	return relay_request(skb, packet, node, &stamp, egress);
}

/* A packet with EGRESS_VNI. It is inlined, because `to_client` leaves no room for another stack frame. */
static __always_inline int from_egress_tunnel(struct __sk_buff *skb, __u32 node)
{
	struct packet *packet = scratch_of(packet);
	int verdict = receive_tunnelled(skb, node, packet);
	__be32 address = 0;

	if (verdict != NEXT)
		return verdict;

	/* The flow knows the holder only by the egress address. */
	bpf_skb_load_bytes(skb, offsetof(struct egress_stamp, address), &address, sizeof(address));
	verdict = to_client(skb, JUNEAU_DEFAULT_VPC, bpf_ntohl(address), packet);
	return verdict == NEXT ? drop(DROP_NO_FLOW) : verdict;
}

#endif
