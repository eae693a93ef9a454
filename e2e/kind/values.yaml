# Chart values of `make kind-up`; those of VALUES override them. These give up availability for a shorter rollout.
controller: {replicas: 1}
webhook: {replicas: 1}
# Not node.maxUnavailable: a rollout of several daemons at once can stall (docs/reference/cluster.md, "Rollouts").
