"""The syslog service of each VPC.

Start reading at `service`. For each Subnet, a `receiver` takes the Pods' messages, and a `forwarder` sends
them to the sink.
"""
