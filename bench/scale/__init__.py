"""A simulated cluster of many nodes on a real API server. bench/scale.md describes it."""
