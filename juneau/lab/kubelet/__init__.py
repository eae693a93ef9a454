"""A lab's emulation of the kubelet and the container runtime: containers, probes and volumes."""
