"""`ServiceManager` (the host) and its parts, which bind services in each Subnet, and start and restart them.

The patches that let existing servers, such as uvicorn, run as services are in `juneau.worker.servers`.

These are the main modules:

    service_manager   follows the cluster, and decides what must be bound; start reading here
    binding_table     starts and ends the bindings, and remembers those that have failed
    registry          binds one handler or protocol at one virtual address and port
    port_table        opens and closes one port, step by step
    vip_table         the virtual addresses, and all writes to the packet plane's maps
    scope_binder      binds the servers that a service's own code opens
    hosted_service    decides where the code of a service runs; it closes no port
    life_cycle        starts, restarts and stops that code
    status_report     tells where services listen, and why one does not

docs/design/source-map.md lists the calls from a deleted Subnet to its closed ports, in both processes.
"""
