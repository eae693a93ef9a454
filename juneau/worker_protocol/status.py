"""The rows in which a worker says where its services listen."""

from __future__ import annotations

from typing import Final, NamedTuple

NOT_READY: Final = "notReady"
"""The key under which a row of `StatusReport.rows` has the reason why a service is not ready."""
WORKER_POD: Final = "workerPod"
"""The key under which the daemon adds the worker's Pod to such a row, as NAMESPACE/NAME."""


class Status(NamedTuple):
    """The state of one listener of a service in one Subnet. `error` says why it is not bound, or is empty if
    it is. `address` has the address, port and protocol of a bound listener. With an error, it has only port
    and protocol, such as `:53/udp`, or is empty if the error concerns no particular port.
    """

    service: str
    vpc: str
    subnet: str
    address: str
    error: str
