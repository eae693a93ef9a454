"""The program `juneau worker`, and all else that runs services. The node daemon imports none of it.

    launcher   the parent process: it attaches to the daemon, and starts, watches and replaces the others
    process    a process of services, with its TAP and its stacks; start reading at `service_runner`
    host       binds services in each Subnet, gives them their settings, and restarts them
    load       imports services
    servers    lets unchanged servers, such as uvicorn, run as services

The test kit, `juneau serve --local` and `juneau run` use the last three without a daemon.
"""
