"""The parent process of `juneau worker`. It imports no service.

It attaches to the node daemon, gets a TAP for each process of services, and starts, watches and replaces
these processes. Start reading at `program`, and then `launcher`.
"""
