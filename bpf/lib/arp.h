// SPDX-License-Identifier: (GPL-2.0 OR BSD-2-Clause)
/* Answers ARP requests of Pods. No request reaches another Pod. */
#ifndef JUNEAU_ARP_H
#define JUNEAU_ARP_H

#include "frame_actions.h"
#include "maps.h"

#define ARP_HARDWARE_ETHERNET 1
#define ARP_REQUEST 1
#define ARP_REPLY 2

struct arp_frame {
	struct ether_pair ether;
	__be16 ethertype;
	__be16 hardware, protocol;
	__u8 hardware_len, protocol_len;
	__be16 operation;
	__u8 sender_mac[JUNEAU_MAC_LEN];
	__be32 sender_ip;
	__u8 target_mac[JUNEAU_MAC_LEN];
	__be32 target_ip;
} __attribute__((packed));

GLOBAL int from_arp(struct __sk_buff *skb, const struct nic_value *nic)
{
	struct arp_frame arp;
	struct arp_key key = {};
	struct arp_value *target;

	detect_stack(skb);
	if (!nic || bpf_skb_load_bytes(skb, 0, &arp, sizeof(arp)))
		return drop(DROP_MALFORMED);
	if (arp.hardware != bpf_htons(ARP_HARDWARE_ETHERNET) || arp.protocol != bpf_htons(ETH_P_IP) ||
	    arp.hardware_len != JUNEAU_MAC_LEN || arp.protocol_len != 4)
		return drop(DROP_MALFORMED);
	/* A probe has the sender address 0.0.0.0 (RFC 5227 section 1.1). */
	if (!same_mac(arp.sender_mac, nic->mac) || (arp.sender_ip != nic->ip && arp.sender_ip))
		return drop(DROP_SPOOFED_ARP);
	if (arp.operation != bpf_htons(ARP_REQUEST))
		return drop(DROP_ARP_NOT_REQUEST);
	if (arp.target_ip == nic->ip)
		return drop(DROP_ARP_OWN_ADDRESS);
	key.subnet_id = nic->subnet_id;
	key.ip = arp.target_ip;
	target = arp_table.lookup(&key);
	if (!target)
		return drop(DROP_ARP_UNKNOWN);

	arp.operation = bpf_htons(ARP_REPLY);
	arp.target_ip = arp.sender_ip;
	arp.sender_ip = key.ip;
	__builtin_memcpy(arp.target_mac, nic->mac, JUNEAU_MAC_LEN);
	__builtin_memcpy(arp.sender_mac, target->mac, JUNEAU_MAC_LEN);
	__builtin_memcpy(arp.ether.dst, nic->mac, JUNEAU_MAC_LEN);
	__builtin_memcpy(arp.ether.src, target->mac, JUNEAU_MAC_LEN);
	bpf_skb_store_bytes(skb, 0, &arp, sizeof(arp), 0);
	return redirect(skb->ifindex, PASS_ARP_REPLY);
}

#endif
