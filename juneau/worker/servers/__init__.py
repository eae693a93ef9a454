"""Adapts servers that were not written for juneau, so that their sockets are in a VPC.

This package does not bind or restart services. `ServiceManager` and `HostedService` do that, in
`juneau.worker.host`.

Start reading at `apps`, which makes a service of such a server, and then `open_servers`. The modules are:

    process           prepares a process for services
    loop              the event loop of such a process
    complete_uvloop   adds to uvloop what only asyncio's loop has
    kernel_tls        TLS on the kernel's sockets, with the TLS protocol of the stack
    open_servers      what the code of one service has opened in one VPC: its scope, see `juneau.sockets`
    child_processes   its processes; `services.open_transports` has its connections
    unscoped_sockets  watches the sockets of code that has no scope
    routing           decides whether bytes go to a Pod, to the node's network, or nowhere
    pod_connections   keeps a connection to a Pod from the code of other VPCs
    udp_ports         the UDP ports that a service chooses
    node_udp_sockets  their sockets in the node's network
    apps              services made of a web application, a factory, or a function that runs a server
    worker_app, sites, wsgi_pool   the application of a `VpcService`, which runs once for all VPCs
    vpc_in_log        names the VPC in a service's log lines
    blocking_main     runs `def main(): asyncio.run(…)` as a task
    interfaces        tells ASGI, WSGI and aiohttp applications from handlers
    wsgi, wsgi_output   run WSGI applications
    vpc_threads, anyio_threads   share the worker's threads out among VPCs
    lifespans         when the hooks of an application run that VPCs may share
    uvicorn_internals   adapts uvicorn; its docstring is the checklist for a new version
    server_shutdown, pending_shutdowns, web_servers   stop web servers, and adapt hypercorn and aiohttp
    cut_responses, cut_streams   reset a connection whose response or handler did not finish
    native_servers    refuses servers that listen in C code
    task_exits        keeps `sys.exit` of one task or callback from ending the process
    own_tasks         which tasks the code of a service sees
    process_exit      ends a process of services

What is patched, and when:

- For the whole process, by `process.prepare`, before a service is imported: the constructor of sockets,
  lookups (`juneau.sockets.patches`), `socketserver.TCPServer.server_bind`, `asyncio.all_tasks` (but not for
  anyio), the writes of `asyncio.StreamWriter` (`complete_uvloop`), `logging.Logger.makeRecord`
  (`vpc_in_log`), aiohttp's `StreamWriter.write` (`web_servers`), `sys.argv`, the variable that names the
  state directory, and juneau's own loggers, which nothing can disable then. The test kit patches `socket`
  itself, and only while a network runs.
- In a process of one package, before its import: `logging.basicConfig` (`own_log`), and
  `logging.Logger.getEffectiveLevel` (`juneau.worker.library_logs`).
- For an event loop, when it is made: its methods for sockets, lookups, threads, signals, errors and
  stopping (`loop`). Before the first service starts: its task factory (`task_exits`).
- Before each `start` and `serve`, for good: the methods by which grpcio and ZeroMQ listen, if these libraries
  were imported (`native_servers`).
- When a service first runs, or the library is imported later, for good: the methods by which uvicorn,
  hypercorn and aiohttp start (`server_shutdown`), and by which hypercorn and aiohttp end a response
  (`cut_responses`).
- Only while a blocking function runs, and only for that function: whatever makes or runs an event loop,
  `signal.signal`, and the entry points of uvicorn and of the servers that we refuse (`blocking_main`,
  `apps`).
- When a server opens, for good: a filter on the loggers of web servers (`vpc_in_log`).
- For one object: uvicorn's server and its protocols (`uvicorn_internals`).

The patches of sockets and libraries act only in code that belongs to a service, which a context variable
marks. See docs/decisions/0018-servers-open-virtual-addresses.md.
"""
