// SPDX-License-Identifier: (GPL-2.0 OR BSD-2-Clause)
/* Packet parsing: the addresses and ports by which flows are looked up. */
#ifndef JUNEAU_PACKET_H
#define JUNEAU_PACKET_H

#include "frame_actions.h"
#include "maps.h"

#define IP_MORE_FRAGMENTS 0x2000
#define IP_FRAGMENT_OFFSET 0x1fff

#define L4_AT (ETH_HLEN + sizeof(struct iphdr)) /* in a frame without IP options */
#define UDP_HEADER 8
#define TCP_PORTS_AND_FLAGS 14 /* bytes of a TCP header up to and with the flags */
#define TCP_FIN 0x01
#define TCP_SYN 0x02
#define TCP_RST 0x04
#define TCP_ACK 0x10

enum error {
	ICMP_ERROR = 1,
	ICMP_TOO_BIG = 2, /* the sender must use smaller packets */
};

/* An echo request or reply up to its identifier. */
struct icmp_echo {
	__u8 type, code;
	__be16 check;
	__be16 id;
};

/* An ICMP error up to the ports of the packet that it quotes. */
struct icmp_error {
	__u8 type, code;
	__be16 check;
	__be32 rest;
	struct iphdr ip;
	__be16 src_port, dst_port;
} __attribute__((packed));

/* Whether the packet opens a connection. ECN uses further flags (RFC 3168 section 6.1.1). */
static __always_inline int is_syn(const struct packet *packet)
{
	return (packet->tcp_flags & (TCP_SYN | TCP_ACK | TCP_RST | TCP_FIN)) == TCP_SYN;
}

/* Whether it is a TCP segment or a UDP datagram in one piece. */
static __always_inline int is_unfragmented_l4(const struct packet *packet)
{
	return packet->has_ports && !packet->is_fragment && packet->proto != IPPROTO_ICMP;
}

static __always_inline int is_later_fragment(const struct iphdr *ip)
{
	return ip->frag_off & bpf_htons(IP_FRAGMENT_OFFSET);
}

/* Return the header of a frame that is a valid IPv4 packet, or else 0. */
static __always_inline struct iphdr *find_ipv4(struct __sk_buff *skb)
{
	void *data = (void *)(long)skb->data, *end = (void *)(long)skb->data_end;
	struct iphdr *ip;
	__u32 total, header;

	if (data + ETH_HLEN + sizeof(*ip) > end) {
		if (bpf_skb_pull_data(skb, ETH_HLEN + sizeof(*ip)))
			return 0;
		data = (void *)(long)skb->data;
		end = (void *)(long)skb->data_end;
		if (data + ETH_HLEN + sizeof(*ip) > end)
			return 0;
	}
	ip = data + ETH_HLEN;
	total = bpf_ntohs(ip->tot_len);
	header = ip->ihl * 4;
	if (ip->version != 4 || header < sizeof(*ip) || total < header || skb->len < ETH_HLEN + total)
		return 0;
	return barrier_ptr(ip); /* or the compiler repeats a condition in place of the caller's check, which the verifier needs */
}

/* Return the header that `find_ipv4` has checked; 0 only for the verifier. */
static __always_inline struct iphdr *ip_of(struct __sk_buff *skb)
{
	void *data = (void *)(long)barrier_ptr(skb)->data, *end = (void *)(long)barrier_ptr(skb)->data_end;

	if (data + L4_AT > end)
		return 0;
	return barrier_ptr(data + ETH_HLEN);
}

static __always_inline int is_icmp_error(__u8 type)
{
	return type == ICMP_DEST_UNREACH || type == ICMP_TIME_EXCEEDED || type == ICMP_PARAMETERPROB;
}

/* Whether the checksum of a header without options is correct. */
static __always_inline int has_valid_checksum(const struct iphdr *ip)
{
	const __u32 *words = (const void *)ip;

	return folded((__u64)words[0] + words[1] + words[2] + words[3] + words[4]) == 0xffff;
}

/* Later fragments have no ports: store those of the first one. Returns 0, or the drop reason.
 *
 * A first fragment with a bad header checksum is dropped here. The receiver would discard it, and could then reassemble
 * the later fragments with the first fragment of another client.
 */
static __always_inline int read_fragment(__u32 sender, const struct iphdr *ip, struct packet *packet)
{
	struct fragment_key key = {
		.sender = sender, .src_ip = ip->saddr, .dst_ip = ip->daddr, .id = ip->id, .proto = ip->protocol};
	struct fragment_value ports = {.src_port = packet->src_port, .dst_port = packet->dst_port}, *first;

	if (!is_later_fragment(ip)) {
		if (!has_valid_checksum(ip))
			return DROP_MALFORMED;
		fragment_map.update(&key, &ports);
		return 0;
	}
	first = fragment_map.lookup(&key);
	if (!first)
		return DROP_LOST_FRAGMENT;
	packet->src_port = first->src_port;
	packet->dst_port = first->dst_port;
	return 0;
}

/* The identifier of a ping is the port of the side that sends the requests; the other port is 0. Returns whether there
 * is an echo request or reply at the offset `at`.
 */
static __always_inline int read_echo(struct __sk_buff *skb, __u32 at, __be16 *src_port, __be16 *dst_port)
{
	struct icmp_echo echo;

	if (bpf_skb_load_bytes(skb, at, &echo, sizeof(echo)) || (echo.type != ICMP_ECHO && echo.type != ICMP_ECHOREPLY))
		return 0;
	*src_port = echo.type == ICMP_ECHO ? echo.id : 0;
	*dst_port = echo.type == ICMP_ECHO ? 0 : echo.id;
	return 1;
}

GLOBAL int read_icmp(struct __sk_buff *skb, struct packet *packet)
{
	struct icmp_error error;

	if (!packet)
		return 0;
	packet->has_ports = read_echo(skb, L4_AT, &packet->src_port, &packet->dst_port);
	if (packet->is_fragment || bpf_skb_load_bytes(skb, L4_AT, &error, sizeof(error)) || !is_icmp_error(error.type) ||
	    error.ip.ihl != 5 || error.ip.version != 4 || (error.ip.frag_off & bpf_htons(IP_FRAGMENT_OFFSET)))
		return 0;
	packet->error = error.type == ICMP_DEST_UNREACH && error.code == ICMP_FRAG_NEEDED ? ICMP_TOO_BIG : ICMP_ERROR;
	packet->proto = error.ip.protocol;
	packet->src = error.ip.daddr;
	packet->dst = error.ip.saddr;
	if (packet->proto == IPPROTO_ICMP) {
		read_echo(skb, L4_AT + offsetof(struct icmp_error, src_port), &packet->dst_port, &packet->src_port);
		return 0;
	}
	packet->src_port = error.dst_port;
	packet->dst_port = error.src_port;
	return 0;
}

/* Read a TCP or UDP header. Returns 0, or the drop reason. */
static __always_inline int read_ports(struct __sk_buff *skb, const struct iphdr *ip, struct packet *packet)
{
	__be16 head[TCP_PORTS_AND_FLAGS / 2] = {};
	__u32 header = ip->ihl * 4;

	if (bpf_ntohs(ip->tot_len) < header + (ip->protocol == IPPROTO_TCP ? TCP_PORTS_AND_FLAGS : UDP_HEADER))
		return DROP_MALFORMED;
	if (ip->protocol == IPPROTO_TCP ? bpf_skb_load_bytes(skb, ETH_HLEN + header, head, TCP_PORTS_AND_FLAGS) :
					  bpf_skb_load_bytes(skb, ETH_HLEN + header, head, UDP_HEADER))
		return DROP_MALFORMED;
	packet->has_ports = 1;
	packet->src_port = head[0];
	packet->dst_port = head[1];
	packet->tcp_flags = ((__u8 *)head)[13];
	/* A backend sees clients of different VPCs at one address, and may reassemble their fragments. Only the checksum shows
	 * that they do not belong together.
	 */
	return packet->is_fragment && ip->protocol == IPPROTO_UDP && !head[3] ? DROP_MALFORMED : 0;
}

/* Fill in `packet`. `sender`: see struct fragment_key. It is inlined, because every packet would pay for the call. */
static __always_inline void read_packet(struct __sk_buff *skb, __u32 sender, const struct iphdr *ip, struct packet *packet)
{
	int has_flows = ip->protocol == IPPROTO_TCP || ip->protocol == IPPROTO_UDP || ip->protocol == IPPROTO_ICMP;

	*packet = (struct packet){.src = ip->saddr, .dst = ip->daddr, .proto = ip->protocol};
	packet->is_fragment = !!(ip->frag_off & bpf_htons(IP_FRAGMENT_OFFSET | IP_MORE_FRAGMENTS));
	if (has_flows && !is_later_fragment(ip)) {
		if (ip->protocol != IPPROTO_ICMP)
			packet->problem = read_ports(skb, ip, packet);
		else if (ip->ihl == 5)
			read_icmp(skb, packet);
	}
	if (ip->ihl != 5)
		packet->problem = DROP_IP_OPTIONS;
	else if (has_flows && packet->is_fragment && !packet->problem)
		packet->problem = read_fragment(sender, ip, packet);
}

#endif
