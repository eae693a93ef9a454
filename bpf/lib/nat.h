// SPDX-License-Identifier: (GPL-2.0 OR BSD-2-Clause)
/* NAT: allocates a source port for a flow, and rewrites the addresses and ports of its packets. */
#ifndef JUNEAU_NAT_H
#define JUNEAU_NAT_H

#include "conntrack.h"
#include "frame_actions.h"
#include "maps.h"
#include "kernel_conntrack_quota.h"
#include "packet.h"

#define PORT_TRIES 16

/* The addresses and ports that NAT gives a packet. */
struct translation {
	__be32 src, dst;
	__be16 src_port, dst_port;
};

/* The flow count of the account that holds the source port `port` towards the backend of a new flow; 0 if the port is
 * free, -1 if it cannot be allocated now.
 */
GLOBAL int flow_count_of_holder(const struct endpoint_flow *flow, __u8 proto, __be16 port)
{
	struct endpoint_reply_key reply = {};
	struct endpoint_flow_key *holder;
	struct endpoint_flow *other;

	if (!flow)
		return -1;
	set_reply_key(&reply, flow, proto);
	reply.nat_port = port;
	holder = endpoint_reply_map.lookup(&reply);
	if (!holder)
		return is_conntrack_ending(&reply) ? -1 : 0;

	other = endpoint_flow_map.lookup(holder);
	if (!other || other->nat_port != port || is_expired(other->state, proto, other->last_seen_ns, flow->first_seen_ns))
		return 0;
	return flow_count_of(LOAD_ENDPOINT, account_of(other)) | 1; /* not 0, even if the count has drifted */
}

/* Set the source port of a new flow, or leave it 0.
 *
 * All VPCs share the ports towards a backend. So if none is free, take that of an account with more than twice as many
 * flows: no tenant can lock out the others.
 */
GLOBAL int choose_port(struct endpoint_flow *flow, __u8 proto, int is_local)
{
	__u32 first = is_local ? ENDPOINT_LOCAL_PORT : ENDPOINT_NODE_PORT;
	__u32 ports = is_local ? ENDPOINT_LOCAL_PORTS : ENDPOINT_NODE_PORTS;
	__s32 load, largest_load;
	__be16 port;

	if (!flow)
		return 0;
	largest_load = 2 * flow_count_of(LOAD_ENDPOINT, account_of(flow));
#pragma nounroll
	for (int i = 0; i < PORT_TRIES; i++) {
		port = bpf_htons(first + bpf_get_prandom_u32() % ports);
		load = flow_count_of_holder(flow, proto, port);
		if (load && load <= largest_load)
			continue;
		flow->nat_port = port;
		if (!load)
			break;
		largest_load = load;
	}
	return 0;
}

/* Allocate a source port for a new flow. Returns 0 if none was found. */
static __always_inline int allocate_port(struct endpoint_flow_key *key, struct endpoint_flow *flow, int is_local)
{
	struct endpoint_reply_key reply = {};
	struct endpoint_flow_key *holder, old;
	struct endpoint_flow *other;

	choose_port(flow, key->proto, is_local);
	flow = barrier_ptr(flow);
	if (!flow->nat_port)
		return 0;
	set_reply_key(&reply, flow, key->proto);
	holder = endpoint_reply_map.lookup(&reply);
	if (holder) {
		old = *holder;
		other = endpoint_flow_map.lookup(&old);
		if (other && other->nat_port == reply.nat_port)
			delete_flow(&old, account_of(other));
		endpoint_reply_map.delete(&reply);
	}
	return !endpoint_reply_map.insert(&reply, key); /* it fails if another CPU has just taken the port */
}

/* MSS clamping: limit the MSS option of a SYN to what fits the MTU between both ends. */
GLOBAL int clamp_mss(struct __sk_buff *skb, __u16 largest)
{
	__u32 tcp = ETH_HLEN + sizeof(struct iphdr), at = tcp + sizeof(struct tcphdr);
	__u8 option[4], header;
	__u16 found, wanted = bpf_htons(largest);

	if (bpf_skb_load_bytes(skb, tcp + 12, &header, sizeof(header)))
		return 0;
	for (int i = 0; i < 8; i++) {
		if (at + sizeof(option) > tcp + (header >> 4) * 4 ||
		    bpf_skb_load_bytes(skb, at, option, sizeof(option)) || !option[0])
			return 0;
		if (option[0] == 1) { /* no operation */
			at += 1;
			continue;
		}
		if (option[0] == 2) {
			found = *(__u16 *)(option + 2);
			if (bpf_ntohs(found) <= largest)
				return 0;
			bpf_skb_store_bytes(skb, at + 2, &wanted, sizeof(wanted), 0);
			if (at & 1) {
				found = __builtin_bswap16(found);
				wanted = __builtin_bswap16(wanted);
			}
			bpf_l4_csum_replace(skb, tcp + 16, found, wanted, sizeof(found));
			return 0;
		}
		if (option[1] < 2)
			return 0;
		at += option[1] & 0x3f;
	}
	return 0;
}

/* Replace the identifier of the echo request or reply at the offset `at`. One of the two ports is 0. */
static __always_inline void translate_echo(struct __sk_buff *skb, __u32 at, const struct packet *packet,
					   const struct translation *to)
{
	__be16 id = to->src_port | to->dst_port;

	bpf_l4_csum_replace(skb, at + offsetof(struct icmp_echo, check), packet->src_port | packet->dst_port, id, sizeof(id));
	bpf_skb_store_bytes(skb, at + offsetof(struct icmp_echo, id), &id, sizeof(id), 0);
}

/* Replace the addresses and ports of the packet that an ICMP error quotes. */
static __always_inline void translate_error(struct __sk_buff *skb, const struct packet *packet, const struct translation *to)
{
	struct icmp_error error;
	__u64 ports, addresses;

	if (bpf_skb_load_bytes(skb, L4_AT, &error, sizeof(error)))
		return;
	/* The header's own sum stays the same, because its checksum makes up for the new addresses. */
	addresses = (__u64)(__u32)~error.ip.saddr + (__u32)~error.ip.daddr + to->dst + to->src;
	error.ip.check = ~folded(addresses + (__u16)~error.ip.check);
	error.ip.saddr = to->dst;
	error.ip.daddr = to->src;
	if (packet->proto != IPPROTO_ICMP) {
		ports = (__u64)(__u16)~error.src_port + (__u16)~error.dst_port + to->dst_port + to->src_port;
		error.check = ~folded(ports + (__u16)~error.check);
		error.src_port = to->dst_port;
		error.dst_port = to->src_port;
	}
	bpf_skb_store_bytes(skb, L4_AT, &error, sizeof(error), 0);
	if (packet->proto == IPPROTO_ICMP)
		translate_echo(skb, L4_AT + offsetof(struct icmp_error, src_port), packet, to);
}

static __always_inline void translate_ports(struct __sk_buff *skb, const struct packet *packet, const struct translation *to)
{
	__u32 checksum = L4_AT + (packet->proto == IPPROTO_TCP ? 16 : 6);
	__u32 flags = packet->proto == IPPROTO_TCP ? 0 : BPF_F_MARK_MANGLED_0;
	__u64 addresses = (__u64)(__u32)~packet->src + (__u32)~packet->dst + to->src + to->dst;
	__u64 ports = (__u64)(__u16)~packet->src_port + (__u16)~packet->dst_port + to->src_port + to->dst_port;

	bpf_skb_store_bytes(skb, L4_AT, (void *)&to->src_port, 2 * sizeof(to->src_port), 0);
	bpf_l4_csum_replace(skb, checksum, 0, folded(ports), flags);
	bpf_l4_csum_replace(skb, checksum, 0, folded(addresses), flags | BPF_F_PSEUDO_HDR);
}

/* Give the packet the addresses and ports `to`, and the Ethernet addresses `ether`. */
static __always_inline void translate(struct __sk_buff *skb, struct iphdr *ip, const struct packet *packet,
				      const struct translation *to, const __u8 *ether, const struct plane_config *config)
{
	__builtin_memcpy((void *)ip - ETH_HLEN, ether, 2 * JUNEAU_MAC_LEN);
	/* If the source is not SNATed, an error keeps the address of the router that sent it. */
	forward(ip, to->src == packet->src ? ip->saddr : to->src, to->dst);
	if (packet->error)
		translate_error(skb, packet, to);
	else if (packet->has_ports && packet->proto == IPPROTO_ICMP)
		translate_echo(skb, L4_AT, packet, to);
	else if (packet->has_ports) {
		translate_ports(skb, packet, to);
		if (packet->tcp_flags & TCP_SYN)
			clamp_mss(skb, config->max_segment);
	}
}

#endif
