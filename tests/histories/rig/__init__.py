"""The cluster on which histories run: nodes, control plane, kubelet, faults and traffic."""
