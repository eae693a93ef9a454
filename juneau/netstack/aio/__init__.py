"""asyncio's transports, streams, servers and datagram endpoints on top of a `juneau.netstack` stack.

    astack = AsyncStack(Stack(rng=…, secret=…), send=link.send)
    astack.add_address(parse_ip("10.80.0.3"))
    server = await astack.start_server(handle, "10.80.0.3", 8080)

The link, which carries the packets, calls `astack.receive` for each one and `astack.settle` once per batch.
docs/asyncio.md has a complete example.
"""

from juneau.deprecated import forward
from juneau.netstack.aio.io_scheduler import monotonic_us
from juneau.netstack.aio.server import Server
from juneau.netstack.aio.stack import AsyncStack
from juneau.netstack.aio.streams import StreamWriter
from juneau.netstack.aio.tls import start_tls
from juneau.netstack.aio.transport import TcpTransport
from juneau.netstack.aio.transport_socket import StackSocket

__all__ = ["AsyncStack", "Server", "StackSocket", "StreamWriter", "TcpTransport", "monotonic_us", "start_tls"]

forward(globals())
