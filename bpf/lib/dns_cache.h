// SPDX-License-Identifier: (GPL-2.0 OR BSD-2-Clause)
/* Answers a repeated DNS query with the reply that the resolver has stored for the same bytes. It parses no DNS:
 * docs/decisions/0055-dns-cache-in-bpf.md.
 */
#ifndef JUNEAU_DNS_CACHE_H
#define JUNEAU_DNS_CACHE_H

#include "frame_actions.h"
#include "maps.h"
#include "packet.h"

#define DNS_AT (L4_AT + UDP_HEADER)
#define DNS_HEADER 12
#define DNS_IP_TTL 64 /* as in the stack's packets */
#define IP_DONT_FRAGMENT 0x4000
#define UDP_CHECK_AT (L4_AT + offsetof(struct udp_header, check))

struct udp_header {
	__be16 src_port, dst_port, length, check;
};

static __always_inline __u64 pseudo_header_sum(__be32 src, __be32 dst, __be16 length)
{
	return (__u64)src + dst + bpf_htons(IPPROTO_UDP) + length;
}

/* `payload` is padded with zeros to `size`. */
static __always_inline __u64 datagram_sum(const struct udp_header *udp, void *payload, __u32 size)
{
	return (__u64)(__u32)bpf_csum_diff(0, 0, payload, size, 0) + udp->src_port + udp->dst_port + udp->length + udp->check;
}

/* Without the barriers, the compiler makes one comparison of a copy, from which the verifier of Linux 6.1 learns nothing. */
static __always_inline int is_dns_length(__u64 *length, __u64 max)
{
	asm volatile("" : "+r"(*length));
	if (*length > max)
		return 0;
	asm volatile("" : "+r"(*length));
	return *length >= DNS_HEADER;
}

/* Read the query into `key`. Returns 0 unless it is one plain datagram that the stack would accept. */
static __always_inline int read_dns_query(struct __sk_buff *skb, const struct iphdr *ip, struct udp_header *udp,
					  struct dns_reply_key *key)
{
	__u64 length = (__u64)barrier_ptr(skb)->len - DNS_AT, pseudo;

	if (!is_dns_length(&length, DNS_CACHE_QUERY_BYTES))
		return 0;
	__builtin_memset(key, 0, sizeof(*key));
	key->length = length;
	if (bpf_skb_load_bytes(skb, DNS_AT, key->query, length) || bpf_skb_load_bytes(skb, L4_AT, udp, sizeof(*udp)))
		return 0;
	if (barrier_ptr(skb)->gso_size || ip->ihl != 5 || (ip->frag_off & ~bpf_htons(IP_DONT_FRAGMENT)) ||
	    !has_valid_checksum(ip) || !udp->src_port || bpf_ntohs(udp->length) != UDP_HEADER + key->length ||
	    bpf_ntohs(ip->tot_len) != sizeof(*ip) + UDP_HEADER + key->length)
		return 0;
	/* With checksum offload, the field holds the sum of the pseudo-header. */
	pseudo = pseudo_header_sum(ip->saddr, ip->daddr, udp->length);
	return !udp->check || udp->check == folded(pseudo) ||
	       folded(pseudo + datagram_sum(udp, key->query, sizeof(key->query))) == 0xffff;
}

#ifdef __x86_64__
#define HAS_WEAK_MEMORY_ORDER 0
#else
#define HAS_WEAK_MEMORY_ORDER 1 /* as on arm64: the CPU may reorder its loads, and see another's stores out of order */
#endif

/* Finish all earlier loads before any later one. BPF has no fence, but an atomic exchange is fully ordered. */
static __always_inline void read_barrier(void)
{
	if (HAS_WEAK_MEMORY_ORDER) {
		__u64 unused = 0;

		__sync_lock_test_and_set(barrier_ptr((volatile __u64 *)&unused), 1);
	}
}

/* The kernel reuses the memory of a deleted entry at once, perhaps for another tenant's reply, and even while a program
 * reads it. So the copy is valid only if the key still leads to the same entry afterwards.
 */
static __always_inline int copy_dns_reply(struct dns_scratch *scratch)
{
	struct dns_reply_key *key = &scratch->key;
	volatile __u64 *to = (void *)&scratch->reply, *from;
	struct dns_reply *entry = dns_reply_map.lookup(key);
	__u64 serial;

	if (!entry)
		return 0;
	from = (void *)entry;
	serial = *(volatile __u64 *)&entry->serial;
	read_barrier();

	/* The serial is written last, but may be visible first. The kernel links an entry only when it is complete. */
	if (HAS_WEAK_MEMORY_ORDER && dns_reply_map.lookup(key) != entry)
		return 0;
	read_barrier();

#pragma unroll
	for (int i = 0; i < sizeof(*entry) / sizeof(*from); i++)
		to[i] = from[i];
	read_barrier();

	entry = dns_reply_map.lookup(key);
	return entry && entry->serial == serial;
}

/* The verifier needs the mask. `serial` follows the message, so four bytes at any offset are inside the struct. */
static __always_inline __be32 *dns_word(struct dns_reply *reply, __u32 at)
{
	return (__be32 *)(reply->message + (at & (DNS_CACHE_REPLY_BYTES - 1)));
}

static __always_inline void age_ttls(struct dns_reply *reply, __u32 age, __u32 max_ttl)
{
#pragma nounroll
	for (__u32 i = 0; i < DNS_CACHE_RECORDS && i < reply->ttls; i++) {
		__be32 *field = dns_word(reply, reply->ttl_at[i]);
		__u32 ttl = bpf_ntohl(*field);

		if (ttl > age) /* otherwise the record is stale */
			ttl -= age;
		if (ttl > max_ttl)
			ttl = max_ttl;
		*field = bpf_htonl(ttl);
	}
}

/* Fisher-Yates, as in the resolver. */
GLOBAL int shuffle_addresses(struct dns_reply *reply)
{
	if (!reply)
		return 0;
#pragma nounroll
	for (__u32 i = 1; i < DNS_CACHE_RECORDS && i < reply->addresses; i++) {
		__u32 other = bpf_get_prandom_u32() % (i + 1);
		__be32 *a = dns_word(reply, reply->address_at + i * reply->address_step);
		__be32 *b = dns_word(reply, reply->address_at + other * reply->address_step);
		__be32 first = *a;

		*a = *b;
		*b = first;
	}
	return 0;
}

/* Update the TTLs of `reply` for this moment. Returns the counter for it, or 0 if the resolver must answer. */
GLOBAL int refresh_dns_reply(struct dns_reply *reply, __u64 now)
{
	__u32 zero = 0;
	struct dns_lease *lease = dns_lease_map.lookup(&zero);
	int is_down;

	if (!reply || !lease)
		return 0;
	is_down = now >= lease->until_ns;
	if (is_down ? now >= reply->stale_until_ns || now >= lease->stale_until_ns :
		      now >= reply->fresh_until_ns || lease->bypass)
		return 0;
	age_ttls(reply, reply->received_ns ? (now - reply->received_ns) / SECOND : 0, is_down ? DNS_CACHE_STALE_TTL : ~0U);
	return is_down ? PASS_DNS_STALE : PASS_DNS_CACHED;
}

/* Replace the query by `reply`, from its IP header on. Returns 0 if the frame is unchanged. */
static __always_inline int write_dns_reply(struct __sk_buff *skb, struct udp_header *udp, struct dns_reply *reply)
{
	struct iphdr ip;
	__u64 length = reply->length;
	__be32 client;

	if (!is_dns_length(&length, DNS_CACHE_REPLY_BYTES) || bpf_skb_load_bytes(skb, ETH_HLEN, &ip, sizeof(ip)) ||
	    bpf_skb_change_tail(skb, DNS_AT + length, 0))
		return 0;
	bpf_skb_store_bytes(skb, DNS_AT, reply->message, length, 0);

	client = ip.saddr;
	ip.saddr = ip.daddr;
	ip.daddr = client;
	ip.tos = ip.frag_off = ip.check = 0;
	ip.ttl = DNS_IP_TTL;
	ip.tot_len = bpf_htons(sizeof(ip) + UDP_HEADER + reply->length);
	ip.check = ~folded((__u32)bpf_csum_diff(0, 0, (void *)&ip, sizeof(ip), 0));
	bpf_skb_store_bytes(skb, ETH_HLEN, &ip, sizeof(ip), 0);

	*udp = (struct udp_header){udp->dst_port, udp->src_port, bpf_htons(UDP_HEADER + reply->length), 0};
	bpf_skb_store_bytes(skb, L4_AT, udp, sizeof(*udp), 0);
	/* In two steps: with checksum offload, the kernel applies only the first. */
	bpf_l4_csum_replace(skb, UDP_CHECK_AT, 0, folded(pseudo_header_sum(ip.saddr, ip.daddr, udp->length)), BPF_F_PSEUDO_HDR);
	bpf_l4_csum_replace(skb, UDP_CHECK_AT, 0, folded(datagram_sum(udp, reply->message, sizeof(reply->message))),
			    BPF_F_MARK_MANGLED_0 | BPF_F_MARK_ENFORCE);
	return 1;
}

static __always_inline int answer_from_dns_cache(struct __sk_buff *skb, const struct nic_value *nic, const struct iphdr *ip,
						 const struct virtual_service_value *service)
{
	__u32 vpc_id = nic->vpc_id;
	struct dns_scratch *scratch;
	struct udp_header udp;
	__u64 *generation, *hits;
	int counter;
	__be16 id;

	if (service->service_id != DNS_CACHE_SERVICE_ID || ip->protocol != IPPROTO_UDP || service->tap_ifindex || nic->is_host)
		return NEXT;
	generation = dns_generation_map.lookup(&vpc_id);
	if (!generation)
		return NEXT;
	scratch = scratch_of(dns);
	if (!scratch || !read_dns_query(skb, ip, &udp, &scratch->key))
		return NEXT;
	scratch->key.generation = *generation;
	scratch->key.subnet_id = nic->subnet_id;
	id = *(__be16 *)scratch->key.query;
	*(__be16 *)scratch->key.query = 0;
	if (!copy_dns_reply(scratch))
		return NEXT;
	*(__be16 *)scratch->reply.message = id;
	counter = refresh_dns_reply(&scratch->reply, bpf_ktime_get_ns());
	if (!counter)
		return NEXT;
	shuffle_addresses(&scratch->reply);
	if (!write_dns_reply(skb, &udp, &scratch->reply))
		return NEXT;
	set_ether(skb, nic->mac, service->service_mac);
	hits = dns_hit_map.lookup(&scratch->reply.slot);
	if (hits)
		__sync_fetch_and_add(hits, 1);
	/* Through the egress qdisc, like the resolver's packets. */
	return redirect(ifindex_of(skb), counter);
}

#endif
