// SPDX-License-Identifier: (GPL-2.0 OR BSD-2-Clause)
/* Egress by domain name: docs/decisions/0059-egress-by-name.md.
 *
 * A new flow needs a grant, which the DNS service has written before its answer. An established flow needs only a
 * listed pattern for its server's name: it outlives its grant, but not the removal of the name.
 */
#ifndef JUNEAU_NAME_GRANTS_H
#define JUNEAU_NAME_GRANTS_H

#include "maps.h"

static __always_inline int lists_pattern(__u64 rule, __u32 pattern)
{
	struct name_pattern_key key = {.rule = rule, .pattern = pattern};

	return !!name_pattern_map.lookup(&key);
}

/* The grant may have expired, and its pattern may be removed. */
static __always_inline struct name_grant *find_grant(__u32 vpc_id, __u64 rule, __be32 ip)
{
	struct name_grant_key key = {.vpc_id = vpc_id, .ip = ip, .rule = rule};

	return name_grant_map.lookup(&key);
}

static __always_inline struct resolved_name *find_name(__u32 vpc_id, __be32 ip)
{
	struct resolved_name_key key = {.vpc_id = vpc_id, .ip = ip};

	return resolved_name_map.lookup(&key);
}

static __always_inline __u32 name_id(__u32 vpc_id, __be32 ip)
{
	struct resolved_name *name = find_name(vpc_id, ip);

	return name ? name->id : 0;
}

/* Returns a pattern of the rule that matches a name of the address, in place of one that was removed; 0: none. */
GLOBAL int other_pattern(__u32 vpc_id, __be32 ip, __u64 rule)
{
	struct resolved_name *name = find_name(vpc_id, ip);
	struct name_pattern_key key = {.rule = rule};
	__u32 *check;

	if (!name)
		return 0;
#pragma nounroll
	for (__u64 i = 0; i < NAME_PATTERNS; i++) {
		key.pattern = barrier_ptr(name)->patterns[i];
		check = name_pattern_map.lookup(&key);
		if (check && *check == barrier_ptr(name)->patterns[i] >> 32)
			return key.pattern;
	}
	return 0;
}

/* Returns the id of the pattern of an unexpired grant, which the rule may list no longer; 0: there is none. */
static __always_inline __u32 granted_pattern(__u32 vpc_id, __u64 rule, __be32 ip)
{
	struct name_grant *grant = find_grant(vpc_id, rule, ip);

	if (!grant || grant->until_ns <= bpf_ktime_get_ns())
		return 0;
	grant->name |= GRANT_USED;
	return grant->pattern;
}

#endif
