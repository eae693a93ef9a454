// SPDX-License-Identifier: (GPL-2.0 OR BSD-2-Clause)
/* While the earlier process of a service drains, each TCP connection stays with the TAP that got or sent its SYN.
 *
 * Only connections that begin meanwhile are recorded. One without a record belongs to the oldest process, so no
 * tenant can evict another's connection, and nothing is recorded at other times.
 *
 * UDP has no SYN, and either side may send first. So a datagram for a port that a handler has opened for itself, as in
 * TFTP, is copied to all processes, and the one that has the port takes it.
 */
#ifndef JUNEAU_TAP_HANDOVER_H
#define JUNEAU_TAP_HANDOVER_H

#include "maps.h"
#include "packet.h"

static __always_inline struct draining_taps *draining_at(__u32 subnet_id, __be32 ip)
{
	struct virtual_service_key key = {.subnet_id = subnet_id, .dst_ip = ip};

	return draining_tap_map.lookup(&key);
}

static __always_inline int is_draining(const struct draining_taps *taps, __u32 tap_ifindex)
{
#pragma unroll
	for (int i = 0; i < MAX_DRAINING_TAPS; i++)
		if (taps->ifindex[i] == tap_ifindex)
			return 1;
	return 0;
}

/* Returns 0 if the VPC's quota is used up, or the map is full. */
static __always_inline int pin_connection(struct flow_key *key, __u32 vpc_id, __u32 tap_ifindex)
{
	struct flow_key account = {.subnet_id = vpc_id};
	__u32 *used = handover_flow_map.lookup(&account), one = 1;

	if (!used)
		handover_flow_map.update(&account, &one);
	else if (*used >= HANDOVER_FLOWS_PER_VPC)
		return 0;
	else
		__sync_fetch_and_add(used, 1);
	return !handover_flow_map.update(key, &tap_ifindex);
}

/* Returns the TAP for a TCP segment. `latest`: that of the process which serves the address now. */
static __always_inline __u32 tap_of_connection(const struct nic_value *nic, const struct packet *packet,
					       const struct draining_taps *taps, __u32 latest)
{
	struct flow_key key = {nic->subnet_id, packet->src, packet->dst, packet->src_port, packet->dst_port, IPPROTO_TCP};
	__u32 *pinned = handover_flow_map.lookup(&key);

	if (packet->has_ports && (packet->tcp_flags & (TCP_SYN | TCP_ACK)) == TCP_SYN) {
		if (pinned)
			return *pinned = latest;
		return pin_connection(&key, nic->vpc_id, latest) ? latest : taps->ifindex[0];
	}
	return pinned && (*pinned == latest || is_draining(taps, *pinned)) ? *pinned : taps->ifindex[0];
}

/* Record a connection that a worker opens to a Pod, so that the Pod's SYN-ACK returns to that worker's TAP. */
static __always_inline void pin_if_syn(struct __sk_buff *skb, const struct nic_value *nic, const struct iphdr *ip)
{
	struct packet sent = {};
	__u32 tap_ifindex = ifindex_of(skb), *pinned;

	if (is_later_fragment(ip) || read_ports(skb, ip, &sent) || !is_syn(&sent))
		return;

	struct flow_key key = {nic->subnet_id, ip->daddr, ip->saddr, sent.dst_port, sent.src_port, IPPROTO_TCP};

	pinned = handover_flow_map.lookup(&key);
	if (pinned)
		*pinned = tap_ifindex;
	else
		pin_connection(&key, nic->vpc_id, tap_ifindex);
}

/* Give each draining process a copy of a frame that has its stamp. */
static __always_inline void copy_to_draining(struct __sk_buff *skb, const struct draining_taps *taps, __u32 latest)
{
#pragma unroll
	for (int i = 0; i < MAX_DRAINING_TAPS; i++)
		if (taps->ifindex[i] && taps->ifindex[i] != latest)
			bpf_clone_redirect(skb, taps->ifindex[i], 0);
}

/* Whether a worker says that it has no socket for a datagram. During a drain, another worker may have taken a copy. */
static __always_inline int is_port_unreachable(struct __sk_buff *skb, const struct iphdr *ip)
{
	struct icmp_echo icmp;

	return !is_later_fragment(ip) && !bpf_skb_load_bytes(skb, ETH_HLEN + ip->ihl * 4, &icmp, sizeof(icmp)) &&
	       icmp.type == ICMP_DEST_UNREACH && icmp.code == ICMP_PORT_UNREACH;
}

#endif
