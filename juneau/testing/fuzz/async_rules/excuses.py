"""Decides whether a fault explains that a call of a `NetworkMachine` has failed.

The machine cannot see which connection a call has used, and a pool may hold a broken connection for long. So
each connection that a fault has ended excuses the failures of one rule, which may be a later rule. But that
excuse does not apply if the rule has also had trouble on a connection that no fault has hit.

A fault between the server and an upstream server excuses the failures and error answers of its own rule. It
reaches a later rule only if the server has ended a client's connection, which then counts as reset.
"""

from __future__ import annotations

import errno
import re
import ssl
import traceback
from collections.abc import Callable, Iterator
from typing import Final

from juneau.netstack.aio.delayed_reset import DelayedReset
from juneau.netstack.tcp import State, TcpConnection
from juneau.netstack.types import CloseReason
from juneau.testing.fuzz.exceptions import mentions_lost_connection, summarize
from juneau.testing.network import Stuck
from juneau.testing.network.scheduler.uncaught import PROGRAMMING_ERRORS, is_lost_connection

LONG_STALL_S: Final = 2.0
"""The seconds from which a stall may end connections, because libraries' own timeouts expire. A shorter stall
is no worse than the fault "loss", after which TCP repeats a SYN only after 1 s.
"""
_TIMEOUT_CLASSES: Final = re.compile("Timed?out", re.IGNORECASE)
"""The names of `TimeoutError`, and of libraries' classes for a timeout, which seldom derive from it."""
_CONNECTION_CLASSES: Final = re.compile("Connect|Transport|Network|ContentLengthError|TransferEncodingError")
"""The names of libraries' base classes for all errors of a connection, such as httpx's `TransportError`, and
of aiohttp's classes for a body that has ended too early.
"""
_UNREACHABLE: Final = errno.EHOSTUNREACH, errno.ENETUNREACH
_CLOSED_BY_PEER: Final = State.CLOSE_WAIT, State.LAST_ACK, State.CLOSED


class Excuses:
    def __init__(self, list_connections: Callable[[], list[TcpConnection]]) -> None:
        """`list_connections` returns the clients' connections to the server."""
        self._list_connections = list_connections
        self._hit: set[TcpConnection] = set()
        """The connections that a fault has ended."""
        self._unused = 0
        """The number of those connections that have not yet excused a failure."""
        self._logged: BaseException | None = None
        """A programming error that was logged while a fault could have excused its consequences."""
        self._begin_step()

    def _begin_step(self) -> None:
        self._at_start = {each: _progress(each) for each in self._list_connections()}
        self._opened: list[TcpConnection] = []
        self._stalled_s = 0.0
        self._has_reset = False
        self._has_outage = False
        self._has_upstream_failed = False
        self._has_met_broken_connection = False
        self._failures = 0
        """The step's excused failures that have not counted against `_unused`."""
        self._at_risk: set[TcpConnection] = set()
        """The connections that were open at an outage or a long stall, whose timeouts may end them."""
        self._at_upstream_failure: set[TcpConnection] = set()
        """The connections that were open when an upstream connection failed. A proxy may end them too."""

    def end_step(self) -> None:
        """Count the connections that timeouts or upstream failures have ended without a failed call. The
        client may notice such an end only in a later rule.
        """
        self._at_risk |= set(filter(_is_ended_by_server, self._at_upstream_failure))
        if self._at_risk:
            ended = self._at_risk - self._established()
            self._hit |= ended
            self._unused += max(0, len(ended) - self._failures)
        if not self._unused:
            self._logged = None
        self._begin_step()

    def on_opened(self, connection: TcpConnection) -> None:
        self._opened.append(connection)

    def on_reset(self, connection: TcpConnection) -> None:
        self._hit.add(connection)
        if is_held(connection):
            self._unused += 1
            self._has_reset = True

    def on_outage(self) -> None:
        self._has_outage = True
        self._at_risk |= self._established()

    def on_upstream_failure(self) -> None:
        self._has_upstream_failed = True
        self._at_upstream_failure |= self._established()

    def on_stall(self, seconds: float) -> None:
        self._stalled_s = seconds
        if seconds >= LONG_STALL_S:
            self._at_risk |= self._established()

    def on_logged(self, programming_error: BaseException) -> None:
        self._logged = programming_error

    def stall_explains(self, error: BaseException) -> bool:
        """Return whether a stall in the running step may have caused `error`."""
        if not self._stalled_s or not self._could_come_from_fault(error):
            return False
        return self._stalled_s >= LONG_STALL_S or _is_timeout(error)

    def excuse(self, error: BaseException) -> bool:
        """Return whether a fault explains that a call has failed with `error`, and count that failure."""
        if not self._could_come_from_fault(error):
            return False
        if self._has_outage or self._has_upstream_failed or self.stall_explains(error):
            self._failures += 1
            return True
        if not (self._has_met_broken_connection or self._unused) or self._has_other_trouble(error):
            return False

        # Several calls may share the broken connection, so the rule's further failures are excused too.
        if not self._has_met_broken_connection:
            self._unused -= 1
            self._has_met_broken_connection = True
        return True

    def excuse_error_answer(self) -> bool:
        """Return whether an upstream connection may have failed in the running step. A stall counts, because
        the server's timeout for that connection may expire in it.
        """
        return self._logged is None and (self._has_upstream_failed or self._stalled_s > 0)

    def _could_come_from_fault(self, error: BaseException) -> bool:
        if self._logged is None:
            return _is_of_network(error)
        note = f"No fault excuses this, because a bug was logged:\n{summarize(self._logged).trace}"
        if note not in getattr(error, "__notes__", ()):
            error.add_note(note)
        return False

    def _has_other_trouble(self, error: BaseException) -> bool:
        """Return whether a connection that no fault has hit may have caused `error`: the step has used that
        connection, and the server has ended it or has let the client wait.
        """
        if any(isinstance(each, ConnectionRefusedError) for each in _chain(error)):
            return True

        for connection in (*self._at_start, *self._opened):
            is_new = connection not in self._at_start
            if connection in self._hit or self._at_start.get(connection) == _progress(connection):
                continue
            # A client that reconnects by itself may wait in vain for the reply to its lost request.
            has_reconnected = is_new and connection.rcv.bytes_received > 0
            is_ended = _is_ended_by_server(connection) and not self._has_served_another_call(connection)
            if is_ended or (_is_timeout(error) and not has_reconnected):
                error.add_note(
                    f"The rule has used the connection from {connection.local}, which no fault has hit."
                )
                return True
        return False

    def _has_served_another_call(self, connection: TcpConnection) -> bool:
        """Return whether the server has answered on the connection and has closed it in order, in a step in
        which a reset has hit another. Many servers end each call so.
        """
        _, received_before = self._at_start.get(connection, (0, 0))
        is_answered = connection.rcv.bytes_received > received_before
        return self._has_reset and is_answered and connection.peer_closed

    def _established(self) -> set[TcpConnection]:
        return {
            each for each in self._list_connections() if each.state is State.ESTABLISHED and is_held(each)
        }


def is_held(connection: TcpConnection) -> bool:
    """Return whether the program has neither closed nor aborted the connection. An aborted connection stays
    established until its last data is acknowledged.
    """
    return not connection.detached and not isinstance(connection.user, DelayedReset)


def _is_ended_by_server(connection: TcpConnection) -> bool:
    is_ended = connection.peer_closed or connection.close_reason is CloseReason.RESET
    return is_ended and connection.state in _CLOSED_BY_PEER


def _progress(connection: TcpConnection) -> tuple[int, int]:
    """Return a value that changes whenever the client writes or receives data."""
    return connection.snd.queue.end, connection.rcv.bytes_received


def _chain(error: BaseException) -> Iterator[BaseException]:
    """Yield `error`, and the exceptions that it wraps."""
    found = [error]
    for each in found:  # the list grows within the loop
        yield each
        wrapped = each.__cause__ or each.__context__
        # Libraries test for an empty queue or pool with `except IndexError`, and raise their own error there.
        if isinstance(wrapped, LookupError) and each.__cause__ is None:
            wrapped = None
        for other in (wrapped, *each.args):
            if isinstance(other, BaseException) and not any(other is seen for seen in found):
                found.append(other)


def _is_timeout(error: BaseException) -> bool:
    if isinstance(error, BaseExceptionGroup):
        return all(map(_is_timeout, error.exceptions))
    return any(_has_class(each, _TIMEOUT_CLASSES) for each in _chain(error))


def _is_of_network(error: BaseException) -> bool:
    """Return whether `error` reports a failed connection or a timeout, and wraps neither a programming error
    nor the sign that a rule can never finish.
    """
    if isinstance(error, BaseExceptionGroup):
        return all(map(_is_of_network, error.exceptions))
    if any(isinstance(each, (*PROGRAMMING_ERRORS, Stuck)) for each in _chain(error)):
        return False
    return _reports_network(error, ())


def _reports_network(error: BaseException, wrappers: tuple[BaseException, ...]) -> bool:
    """Decide by the type of `error`, then by its causes, and by its message only if it has no cause."""
    if (
        is_lost_connection(error)
        or isinstance(error, ssl.SSLError)
        or (isinstance(error, OSError) and error.errno in _UNREACHABLE)
        or _has_class(error, _TIMEOUT_CLASSES)
        or _has_class(error, _CONNECTION_CLASSES)
    ):
        return True

    wrappers = *wrappers, error
    causes = [each for each in _causes(error) if not any(each is seen for seen in wrappers)]
    if causes:
        return any(_reports_network(each, wrappers) for each in causes)

    # Some libraries have no class for this, as asyncpg with its InterfaceError("connection is closed"). But a
    # ValueError is about the data, even if it says "unexpected EOF".
    return not isinstance(error, ValueError) and mentions_lost_connection(error)


def _causes(error: BaseException) -> list[BaseException]:
    """Return the exceptions that `error` stands for. An error that was raised by accident while another was
    handled does not stand for that other error.
    """
    causes = [each for each in (error.__cause__, *error.args) if isinstance(each, BaseException)]
    handled = error.__context__
    if error.__cause__ is not None or handled is None or isinstance(handled, LookupError):
        return causes

    raised_in = [frame for frame, _ in traceback.walk_tb(error.__traceback__)][-1:]
    caught_in = [frame for frame, _ in traceback.walk_tb(handled.__traceback__)][:1]
    is_translated = bool(raised_in) and raised_in == caught_in and summarize(error).is_deliberate
    if is_translated or error.__suppress_context__:
        causes.append(handled)
    return causes


def _has_class(error: BaseException, names: re.Pattern[str]) -> bool:
    return any(names.search(kind.__name__) for kind in type(error).__mro__)
