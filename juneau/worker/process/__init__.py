"""What runs in a process of services: it enters the sandbox, and serves from a replica of the view.

Start with `service_runner`. The main modules are `process` for a worker, and `built_in_process`.
"""
