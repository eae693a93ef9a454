"""All that juneau knows of uvicorn's internals, and the checklist for a new version of uvicorn.

juneau sets no upper bound on that version. So each module here lists the private names that it needs, in a
`Protection`. When a worker with a web application starts, `check` looks for all these names. For each
protection that lacks one, it logs an error with uvicorn's version. The worker still starts.

To accept a new uvicorn:

1. Change its version in constraints.txt.
2. Run `pytest tests/services/test_uvicorn_check.py`. It names each private name that is gone. Adapt the
   module that lists the name, and keep it working with the lowest version in pyproject.toml.
3. A name can stay while its meaning changes. So run `pytest tests/servers`,
   tests/services/test_web_server_internals.py and tests/testing/test_tenant_of_a_request.py, which try each
   patch with real requests.
4. Read uvicorn's release notes for two things that no test would notice. A new HTTP parser gets no flow
   control until `pipelining` knows it. And a new option may deserve a place in `services.server_options`.

The modules, each with what happens if it no longer fits:

    pipelining         SECURITY: one client can fill the worker's memory with pipelined requests
    header_limit       SECURITY: one client can fill it with a request's header
    declined_upgrades  a POST that offers HTTP/2 reaches the application without its body
    connections        requests lack their Pod and VPC, and their code opens sockets outside the VPC's scope
    server             a server does not stop with its service, or a shared application shuts down too early
    site               the application of a `VpcService` cannot run, or cannot be drained
    lingering_close    a client that still uploads misses an early response, such as 401
    wsgi_protocol      WSGI applications get requests in other ways than under gunicorn
    access_log         access lines do not name the VPC

One use is outside this package: `services.caller_middleware` reads `receive.__self__.transport`, because it
runs in an application's own image. Step 2 covers that name through `connections`, and step 3 its meaning.

A subclass of uvicorn's protocols that does not fit is left out, because it would fail in each request. A
worker does not refuse to start, because a program that works today would then stop after an upgrade of
uvicorn. With an upper bound on the version, each release of uvicorn would need a release of juneau, and
applications that need the newer uvicorn would conflict with it. Trying each patch with requests would delay
every worker's start, and would need a server of its own.
"""
