"""Debian's kernels in software emulation."""
