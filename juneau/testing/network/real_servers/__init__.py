"""A real server behind a simulated host. See docs/real-servers.md and decision 0049."""
