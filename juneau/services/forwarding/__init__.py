"""The forwarding core of `juneau run --key` and of the credential proxy.

It reads a client's HTTP requests, passes each to an upstream server with the headers that its caller gives,
and masks the keys in the answer. It knows no Pods and no rules. Start reading at `client_connection`.

These modules are not public. The credential proxy's package may import them only because it requires exactly
its own version of juneau.
"""

from juneau.base import bounded_toml
from juneau.base.control_characters import escape_line
from juneau.base.outbound_proxy import Proxies
from juneau.netstack.aio.asyncio_internals import take_unread

# For the credential proxy, which imports no other internal package.
__all__ = ["Proxies", "bounded_toml", "escape_line", "take_unread"]
