"""Notices that one end of a forwarded connection is gone.

The stack ends the command's connection, and a kernel socket leads on to the server. So neither end sees the
other's keepalive probes, and the server's end cannot tell the command's `close` from a half-close.

Once the command has sent a keepalive probe, juneau probes the server after the same idle time. It gives up
after 5 probes, at intervals of that time or 75 s, whichever is less. It can miss a probe of the command that
comes within 2 s of data, and then goes by the next one.

A closed connection stops counting towards the limit after about 5 s, also if the server keeps its end open. A
half-closed one stays.

If the server is dead, the command gets `ECONNRESET`, not `ETIMEDOUT`.
"""

from __future__ import annotations

import asyncio
import socket
from contextlib import suppress
from typing import Final

from juneau.netstack.tcp.info import TcpInfo
from juneau.netstack.tcp.states import CLOSE_WAIT, CLOSED

_POLL_S: Final = 1
_LONGEST_IDLE_S: Final = 32_767
"""Linux's limit for TCP_KEEPIDLE, in seconds."""
_LONGEST_INTERVAL_S: Final = 75
"""The longest interval between two probes to the server. It is Linux's default for TCP_KEEPINTVL."""
_PROBES_TO_SERVER: Final = 5
_PROBES_TO_COMMAND: Final = 127
"""The number of unanswered keepalive probes after which the stack ends a connection on which the command has
sent its FIN. It is large, so that in practice only a RST ends it, and not the losses of --loss.
"""


class Keepalive:
    def __init__(self, command: asyncio.Transport, server: socket.socket) -> None:
        """Start watching a connection. `command` is the stack's transport to the command, and `server` is the
        kernel socket. Call `close` when the connection has ended.
        """
        self._command = command
        self._server = server
        self._before: TcpInfo | None = None
        self._idle_s = 0
        self._probes_server = False
        self._probes_command = False
        self._timer = asyncio.get_running_loop().call_later(_POLL_S, self._poll)

    def close(self) -> None:
        self._timer.cancel()

    def _poll(self) -> None:
        now: TcpInfo = self._command.get_extra_info("tcp_info")
        before = self._before
        self._before = now
        has_passed_all_on = not now.recv_queue and self._command.is_reading()
        if now.state is CLOSED and has_passed_all_on:
            self._command.abort()  # as in asyncio, a transport that has read EOF does not notice a reset
        elif now.state is CLOSE_WAIT:
            if has_passed_all_on and not self._probes_command:
                self._probes_command = True  # if it has closed its socket, its kernel soon answers with RST
                _probe(self._command.get_extra_info("socket"), _POLL_S, _PROBES_TO_COMMAND)
        elif before is None or not _is_idle(before, now):
            self._idle_s = 0
        else:
            self._idle_s += _POLL_S
            if now.segs_in > before.segs_in and not self._probes_server:  # the command's keepalive probe
                self._probes_server = True
                _probe(self._server, self._idle_s, _PROBES_TO_SERVER)
        self._timer = asyncio.get_running_loop().call_later(_POLL_S, self._poll)


def _is_idle(before: TcpInfo, now: TcpInfo) -> bool:
    """Return whether the command had no data, acknowledgement or window update to send between these two
    snapshots of its connection. A segment that it has sent meanwhile is then a keepalive probe.
    """
    if before.send_queue or now.send_queue or before.recv_queue or now.recv_queue:
        return False
    return (before.rcv_nxt, before.snd_una, before.snd_wnd) == (now.rcv_nxt, now.snd_una, now.snd_wnd)


def _probe(sock: socket.socket, idle_s: int, count: int) -> None:
    with suppress(OSError, ValueError):  # it has been closed; uvloop's sockets then raise ValueError
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, min(idle_s, _LONGEST_INTERVAL_S))
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPCNT, count)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, min(idle_s, _LONGEST_IDLE_S))
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
