// SPDX-License-Identifier: (GPL-2.0 OR BSD-2-Clause)
/* Probes and hooks: the kubelet, a process of the node, opens TCP connections to Pods of VPCs. For the Pod, they come
 * from the gateway of its Subnet:
 *
 *   node:port → pod:probe port   becomes   gateway:port → pod:its own port
 *
 * This NAT is stateless, so it works without the node daemon.
 */
#ifndef JUNEAU_PROBE_H
#define JUNEAU_PROBE_H

#include "frame_actions.h"
#include "maps.h"
#include "nat.h"
#include "packet.h"

/* `subnet`: the sender's. */
static __always_inline int may_be_probe(const struct nic_value *nic, const struct subnet_value *subnet,
					const struct packet *packet)
{
	return (nic->is_host || packet->dst == subnet->gateway_ip) && packet->proto == IPPROTO_TCP &&
	       is_unfragmented_l4(packet) && !packet->problem;
}

/* Pass a packet that `may_be_probe` from the node to a probed Pod, or back. Returns NEXT if it is no probe. */
GLOBAL int pass_probe(struct __sk_buff *skb, const struct nic_value *nic, const struct subnet_value *subnet,
		      const struct packet *packet)
{
	struct plane_config *config = get_config();
	struct iphdr *ip = ip_of(skb);
	__u8 ether[2 * JUNEAU_MAC_LEN];
	struct nic_value *receiver;
	struct translation to;
	__u32 ifindex;

	if (!nic || !subnet || !packet || !config || !ip)
		return drop(DROP_MALFORMED);

	to = (struct translation){packet->src, packet->dst, packet->src_port, packet->dst_port};
	if (nic->is_host) {
		struct probe_key at = {.ip = packet->dst, .port = packet->dst_port};
		struct pod_port *probed = packet->src == nic->ip ? probe_map.lookup(&at) : 0;

		if (!probed)
			return NEXT;
		ifindex = probed->ifindex;
		receiver = nic_map.lookup(&ifindex);
		subnet = receiver ? subnet_map.lookup(&receiver->subnet_id) : 0;
		if (!subnet)
			return NEXT;
		to.src = subnet->gateway_ip;
		to.dst_port = probed->port;
	} else {
		struct pod_port from = {.ifindex = ifindex_of(skb), .port = packet->src_port};
		struct probe_key *probe = probe_reply_map.lookup(&from);

		ifindex = config->host_ifindex;
		receiver = nic_map.lookup(&ifindex);
		if (!probe || !receiver || is_syn(packet)) /* a Pod cannot open connections to the node in this way */
			return NEXT;
		to.dst = receiver->ip;
		to.src_port = probe->port;
	}
	__builtin_memcpy(ether, receiver->mac, JUNEAU_MAC_LEN);
	__builtin_memcpy(ether + JUNEAU_MAC_LEN, subnet->gateway_mac, JUNEAU_MAC_LEN);
	translate(skb, ip, packet, &to, ether, config);
	if (ifindex == config->host_ifindex)
		return to_host(skb, config, PASS_PROBE);
	return to_pod(skb, ifindex, PASS_PROBE);
}

#endif
