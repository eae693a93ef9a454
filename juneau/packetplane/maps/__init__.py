"""Writes and reads the entries of the BPF maps."""
