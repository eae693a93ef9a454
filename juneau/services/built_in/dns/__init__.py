"""DNS for every Subnet: cluster names are answered as the client's VPC may see them, and others are
forwarded.

Start reading at `resolver`, which decides how each query is answered. `service` connects it to UDP and TCP.
`local_names` answers from the cluster's objects, and `forwarder` asks upstream servers.
"""
