"""Whether an address is one of this machine's."""

from __future__ import annotations

import errno
import socket
from ipaddress import IPv4Address


def is_local(address: IPv4Address) -> bool:
    """Return whether this machine has the address. The kernel is asked, because the Node object does not list
    all. Raises OSError.

    No packet is sent. With `ip_nonlocal_bind` a socket can be bound to any address, but then not connected.
    This avoids `create_datagram_endpoint`: if `bind` fails, uvloop hides the errno and leaves the socket
    open.
    """
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        try:
            sock.bind((str(address), 0))
            sock.connect((str(address), 9))
        except OSError as error:
            if error.errno in (errno.EADDRNOTAVAIL, errno.ENETUNREACH):
                return False
            raise
    return True
