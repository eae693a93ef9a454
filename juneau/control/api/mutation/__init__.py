"""Mutating admission: what juneau adds to the Pods and Services of a Vpc."""
