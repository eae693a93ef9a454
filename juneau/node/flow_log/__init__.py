"""The flow log. Start with `collector`, which gathers the records of BPF and of services for `output`.

A tenant can open connections faster than Python can log them. So BPF sums flows in a hash map, which the
daemon empties every 5 seconds. With a ring buffer, Python would handle each connection, and one tenant could
fill the buffer of all. The price is that a packet can be missed if it is counted at the instant of removal.
The headers of a GSO packet are counted once.

The quota applies before the work: in BPF, in each process with services, and again in the writer. Policy
denials are the increase of `policy_denial_map` since the last reading, which adds no lookup to enforcement,
and covers the audit mode.

Only the daemon writes the log. Services keep their sums as plain data, so they never wait for the daemon. The
daemon writes one batch at a time, so a blocked reader lengthens the interval, and no queue grows. The log
goes to stdout, because clusters already rotate and ship the output of containers.

A flow's name is the last name that any Pod of the Vpc resolved to the destination through an upstream server
before the flow began. So Services and VpcEndpoints have no name. For a policy denial, it is the last name
before the flow's latest packet.

The value that turns the log off is `None`, because YAML 1.1 would read `Off` as a boolean.
"""
