// SPDX-License-Identifier: (GPL-2.0 OR BSD-2-Clause)
/* Egress by domain name: docs/decisions/0059-egress-by-name.md.
 *
 * A new flow needs a grant, which the DNS service has written before its answer. An established flow needs only the
 * pattern under which it was opened: it outlives its grant, but not the removal of the name.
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

/* Returns the id of the pattern under which a rule allows new flows to `ip`; 0: it does not. */
static __always_inline __u32 granted_pattern(__u32 vpc_id, __u64 rule, __be32 ip)
{
	struct name_grant *grant = find_grant(vpc_id, rule, ip);
	__u32 pattern;

	if (!grant || grant->until_ns <= bpf_ktime_get_ns())
		return 0;
	pattern = grant->pattern;
	return lists_pattern(rule, pattern) ? pattern : 0;
}

#endif
