"""Stand-ins for what surrounds the code under test: a packet plane, a kernel, servers and certificates."""
