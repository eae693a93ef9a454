"""The packet plane: BPF programs, a TAP and packet sockets that connect Pods' interfaces to the stacks.

`PacketPlane` is in `juneau.packetplane.plane`, so that commands which only need these types start faster.
"""

from juneau.deprecated import forward
from juneau.packetplane.types import (
    Backend,
    EndpointEntry,
    EndpointFlow,
    EndpointStatus,
    FlowRecord,
    Neighbour,
    Nic,
    PlaneError,
    PlaneSettings,
    ReturnPath,
    RouteEntry,
    RouteType,
    ServiceEntry,
    ServicePortEntry,
    StackInput,
    SubnetEntry,
)

__all__ = [
    "Backend",
    "EndpointEntry",
    "EndpointFlow",
    "EndpointStatus",
    "FlowRecord",
    "Neighbour",
    "Nic",
    "PlaneError",
    "PlaneSettings",
    "ReturnPath",
    "RouteEntry",
    "RouteType",
    "ServiceEntry",
    "ServicePortEntry",
    "StackInput",
    "SubnetEntry",
]


forward(globals())
