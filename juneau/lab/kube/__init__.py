"""A lab's emulation of the Kubernetes control plane: validation, allocation and workload controllers."""
