// SPDX-License-Identifier: (GPL-2.0 OR BSD-2-Clause)
/* The order of the policy tiers: Admin, NetworkPolicy, Baseline. */
#ifndef JUNEAU_POLICY_DECISION_H
#define JUNEAU_POLICY_DECISION_H

#include "cluster_policy_rules.h"
#include "network_policy_rules.h"

/* Whether some tier may have rules for a Pod in this direction. */
static __always_inline int has_rules(const struct policy_nic *isolation, __u32 direction)
{
	return isolation && (rule_set_of(isolation, direction) || get_cluster_policies());
}

static __always_inline int is_enforced(const struct policy_nic *isolation, __u32 direction)
{
	return has_rules(isolation, direction) && !isolation->audit;
}

static __always_inline int tiers_allow(struct policy_verdict *verdict)
{
	struct cluster_policies *policies = get_cluster_policies();

	if (policies) {
		struct cluster_scratch *work = get_cluster_scratch();
		int action;

		if (!work)
			return 0;
		verdict->audit = policies->audit;
		action = admin_action(policies, work, verdict);
		if (action == CLUSTER_ACCEPT && may_pass(work, verdict)) {
			verdict->cluster_rule = 0;
			action = CLUSTER_PASS;
		}
		if (action == CLUSTER_PASS && !verdict->rule_set)
			action = baseline_action(work, verdict);
		if (action != CLUSTER_PASS)
			return action == CLUSTER_ACCEPT;
	}
	return !verdict->rule_set || is_allowed(verdict);
}

/* Decide about the last `new_verdict` of a direction. Returns 0, or the drop reason. */
GLOBAL int decide(__u32 direction)
{
	struct policy_verdict *verdict = verdict_for(direction);

	if (!verdict)
		return denial_of(direction);
	verdict->allowed = tiers_allow(verdict);
	if (verdict->allowed)
		return 0;
	if (verdict->is_unrecorded)
		return verdict->audit ? 0 : denial_of(verdict->direction);
	return deny(verdict);
}

#endif
