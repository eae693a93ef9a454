"""A real server, such as a database, behind a simulated host.

See docs/reference/test-kit-real-servers.md and decision 0049.

Start reading at `relay`, which passes on the clients' data. `kernel_tcp_connections` waits until the server
is idle, and `relay_host` is the host that a test sees.
"""
