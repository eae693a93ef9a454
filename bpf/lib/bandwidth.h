// SPDX-License-Identifier: (GPL-2.0 OR BSD-2-Clause)
/* Bandwidth limits of VPCs and Pods: a policer for the packets that cross the node's link (decision 0101).
 *
 * Those are the packets of the overlay, and those that a flow exchanges with the node's kernel, unless its peer is
 * on this node. Police a packet after NetworkPolicy has allowed it, so that a denied sender cannot use up the
 * receiver's limit.
 */
#ifndef JUNEAU_BANDWIDTH_H
#define JUNEAU_BANDWIDTH_H

#include "frame_actions.h"
#include "maps.h"
#include "packet.h"

#define NO_POD 0 /* in place of an ifindex */
#define TCP_DATA_OFFSET_AT 12
#define MAX_SMALL_PACKET 512 /* bytes of a frame: enough for a SYN, an ACK or a query */
#define BURSTS_FOR_SMALL_PACKETS 2
#define BURSTS_FOR_LATER_FRAGMENTS 3 /* a burst has room for at least one datagram */

static __always_inline __u8 byte_at(struct __sk_buff *skb, __u32 offset)
{
	__u8 byte = 0;

	bpf_skb_load_bytes(skb, offset, &byte, 1);
	return byte;
}

static __always_inline int carries_tcp(struct __sk_buff *skb)
{
	return byte_at(skb, ETH_HLEN + offsetof(struct iphdr, protocol)) == IPPROTO_TCP;
}

/* Return the bytes of all frames that the packet becomes. With small segments, their headers outweigh a GSO packet. */
static __always_inline __u64 bytes_after_segmentation(struct __sk_buff *skb)
{
	__u32 segment = skb->gso_size;
	__u32 headers = ETH_HLEN;

	if (!segment)
		return skb->len;

	headers += (byte_at(skb, ETH_HLEN) & 0xf) * 4;
	headers += carries_tcp(skb) ? (byte_at(skb, headers + TCP_DATA_OFFSET_AT) >> 4) * 4 : UDP_HEADER;
	if (skb->len <= headers)
		return skb->len;

	/* gso_segs may be 0 if the packet comes from a packet socket. */
	return skb->len + (__u64)((skb->len - headers - 1) / segment) * headers;
}

/* Any packet may overdraw a bucket that is not empty, so that no GSO packet is too large. */
static __always_inline int is_bucket_empty(const struct bandwidth_bucket *bucket, __u64 now, __u32 bursts)
{
	return bucket->bits_per_s && bucket->full_at_ns > now + bursts * bucket->burst_ns;
}

/* Returns 0, or the drop reason. Both are checked first: a packet that one limit drops must not use up the other. */
static __always_inline int check_buckets(const struct bandwidth_bucket *vpc, const struct bandwidth_bucket *pod, __u64 now,
					 __u32 bursts)
{
	if (pod && is_bucket_empty(pod, now, bursts))
		return DROP_POD_BANDWIDTH;
	return is_bucket_empty(vpc, now, bursts) ? DROP_VPC_BANDWIDTH : 0;
}

/* As `check_buckets`, but a datagram passes or is dropped as a whole. Parts of it would fill the receiver's memory for
 * reassembly, which on a node all tenants share.
 */
static __always_inline int check_datagram(struct __sk_buff *skb, __u32 vpc_id, const struct bandwidth_bucket *vpc,
					  const struct bandwidth_bucket *pod, __u64 now)
{
	struct fragment_value verdict = {}, *of_first;
	struct iphdr *ip = ip_of(skb);
	struct fragment_key key;

	if (!ip || !(ip->frag_off & bpf_htons(IP_FRAGMENT_OFFSET | IP_MORE_FRAGMENTS))) {
		/* A bulk transfer keeps the bucket empty, and a lost SYN or query costs its sender a second or more. So small
		 * packets may borrow a second burst. They are charged too, so the rate holds.
		 */
		if (skb->len <= MAX_SMALL_PACKET)
			return check_buckets(vpc, pod, now, BURSTS_FOR_SMALL_PACKETS);
		return check_buckets(vpc, pod, now, 1);
	}

	verdict.src_port = check_buckets(vpc, pod, now, 1);
	key = (struct fragment_key){OF_POLICER | vpc_id, ip->saddr, ip->daddr, ip->id, ip->protocol};
	if (!is_later_fragment(ip)) {
		fragment_map.update(&key, &verdict);
		return verdict.src_port;
	}

	of_first = fragment_map.lookup(&key);
	if (!of_first)
		return verdict.src_port;
	/* The overdraft has a bound, because a sender can repeat later fragments without end. */
	return of_first->src_port ? of_first->src_port : check_buckets(vpc, pod, now, BURSTS_FOR_LATER_FRAGMENTS);
}

static __always_inline void take_tokens(struct bandwidth_bucket *bucket, __u64 bytes, __u64 now)
{
	if (!bucket->bits_per_s)
		return;

	/* This may undo another CPU's addition, but only while the bucket is full. */
	if (bucket->full_at_ns < now)
		bucket->full_at_ns = now;
	__sync_fetch_and_add(&bucket->full_at_ns, bytes * 8 * SECOND / bucket->bits_per_s);
	__sync_fetch_and_add(&bucket->bytes, bytes);
}

/* Charge a packet to a VPC, and to its Pod at `ifindex`. Returns 0, or the drop reason. */
GLOBAL int charge_bandwidth(struct __sk_buff *skb, __u32 vpc_id, __u32 ifindex, __u32 direction)
{
	struct bandwidth_key key = {.vpc_id = vpc_id, .ifindex = NO_POD, .direction = direction};
	struct bandwidth_bucket *vpc = bandwidth_map.lookup(&key);
	struct bandwidth_bucket *pod = 0;
	__u64 now, bytes;
	int problem;

	if (!vpc)
		return 0;
	key.ifindex = ifindex;
	if (ifindex != NO_POD)
		pod = bandwidth_map.lookup(&key);

	now = bpf_ktime_get_ns();
	problem = check_datagram(skb, vpc_id, vpc, pod, now);
	if (problem == DROP_POD_BANDWIDTH) {
		__sync_fetch_and_add(&vpc->pod_drops, packets_in(skb));
		return DROP_POD_BANDWIDTH;
	}
	if (problem) {
		__sync_fetch_and_add(&vpc->drops, packets_in(skb));
		return DROP_VPC_BANDWIDTH;
	}

	bytes = bytes_after_segmentation(skb);
	take_tokens(vpc, bytes, now);
	if (pod)
		take_tokens(pod, bytes, now);
	return 0;
}

static __always_inline int may_be_limited(const struct plane_config *config, __u32 vpc_id)
{
	return config->limited_vpcs >> (vpc_id % LIMITED_VPC_BITS) & 1;
}

/* As `charge_bandwidth`, but most VPCs without a limit pay for no call and no hash lookup. */
static __always_inline int police(struct __sk_buff *skb, __u32 vpc_id, __u32 ifindex, enum link_direction direction)
{
	struct plane_config *config = get_config();

	return config && may_be_limited(config, vpc_id) ? charge_bandwidth(skb, vpc_id, ifindex, direction) : 0;
}

GLOBAL int is_local_ordinary_pod(__be32 address)
{
	struct bandwidth_key key = {.vpc_id = JUNEAU_DEFAULT_VPC, .ifindex = bpf_ntohl(address)};

	return !!bandwidth_map.lookup(&key);
}

/* Police a packet of a flow. Returns 0, or the drop reason. */
static __always_inline int police_flow(struct __sk_buff *skb, const struct plane_config *config,
				       const struct endpoint_flow_key *key, const struct endpoint_flow *flow, int is_reply)
{
	enum link_direction of_client = is_reply ? LINK_INGRESS : LINK_EGRESS;
	enum link_direction of_backend = is_reply ? LINK_EGRESS : LINK_INGRESS;

	/* The client is a Pod of a VPC on this node. */
	if (flow->vpc_id != JUNEAU_DEFAULT_VPC) {
		if (!may_be_limited(config, flow->vpc_id))
			return 0;
		if (!flow->backend_node && (flow->backend_vpc_id != JUNEAU_DEFAULT_VPC || is_local_ordinary_pod(flow->backend_ip)))
			return 0;
		return charge_bandwidth(skb, flow->vpc_id, key->ifindex, of_client);
	}

	/* The client is outside of all VPCs, as at a node port, so the backend's VPC is charged. */
	if (!may_be_limited(config, flow->backend_vpc_id))
		return 0;
	if (is_local_ordinary_pod(key->client_ip))
		return flow->backend_node ? charge_bandwidth(skb, flow->backend_vpc_id, NO_POD, of_client) : 0;
	return charge_bandwidth(skb, flow->backend_vpc_id, flow->backend_node ? NO_POD : flow->backend_ifindex, of_backend);
}

#endif
