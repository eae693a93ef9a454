"""Simulated hosts and the state that they share: addresses, names, ports and descriptors."""
