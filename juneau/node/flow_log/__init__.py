"""The flow log: `collector` gathers the records of BPF and of services, and `output` writes them."""
