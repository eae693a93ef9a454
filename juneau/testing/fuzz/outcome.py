"""What a run of the fuzzer sends back from its process. `run` fills these records in, and the checks judge
them.

A run starts a server, and lets clients perform a case: steps such as `Send` and `Pause` that may provoke a
bug. The ordinary session is the correct exchange that the user has given. The next client repeats it after a
case.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from juneau.testing.fuzz.clients.driver import Result
from juneau.testing.fuzz.containers import Growth
from juneau.testing.fuzz.exceptions import Raised
from juneau.testing.fuzz.places import Trace
from juneau.testing.fuzz.probes import Discarded, Overflow, Resource
from juneau.testing.fuzz.session import Steps
from juneau.testing.fuzz.short_sends import ShortSend
from juneau.testing.fuzz.sources import Program

_START_ITERATIONS: Final = 300
"""The number of iterations of the event loop that take about as long as forking and starting a server."""


@dataclass
class Reply:
    """The bytes that one client has received from the server, and when and how its connection has ended."""

    data: bytes = b""
    sizes: list[int] = field(default_factory=list)
    """For each step of the client, the number of bytes that it had received in all when that step ended."""
    received_at: float = 0.0
    left_at: float = float("inf")
    """The virtual time, in seconds, at which the client closed, half-closed or reset its connection. It is
    infinite for the user's own client, whose steps are unknown.
    """
    is_closed: bool = False
    """Whether the server has closed or reset a connection before the client had finished its steps."""
    is_closed_promptly: bool = False
    sent_while_open: int = 0
    """The number of bytes that the client has sent while it knew of no end of the connection."""
    is_abandoned: bool = False
    """Whether the server's code has written before the client resumed reading, but not since."""
    is_refused: bool = False
    error: str = ""


class Transcript(NamedTuple):
    messages: list[bytes]
    replies: list[bytes]
    """What the client has received before its first message, and after each."""


@dataclass
class Observations:
    """What a server has done during one case and after it."""

    replies: list[Reply] = field(default_factory=list)
    """The reply to each client of the case."""
    next: Reply | None = None
    """The reply to the ordinary client that comes after the case; None if no such client has come."""
    raised: list[Raised] = field(default_factory=list)
    raised_later: list[Raised] = field(default_factory=list)
    """The exceptions that the server has raised while it served the next client."""
    failed_check: Raised | None = None
    """The exception of the user's own check, or None if that check has passed or has not run."""
    overflow: Overflow = field(default_factory=Overflow)
    discarded: list[Discarded] = field(default_factory=list)
    unfinished_sends: list[ShortSend] = field(default_factory=list)
    leaked: list[Resource] = field(default_factory=list)
    kept: Counter[str] = field(default_factory=Counter)
    """The number of resources of each kind, beyond those already allowed, that stay but do not grow with
    further clients, as in a pool. They are no leaks, and later runs allow them.
    """


@dataclass
class Recording:
    """What a run of the ordinary session has shown of that session and of the server."""

    port: int = 0
    """The port on which the server listens."""
    udp: bool = False
    steps: Steps | None = None
    """The steps that repeat the session, or None if the client has sent nothing to the server."""
    packets: int = 0
    """The number of packets that the first client has sent."""
    is_sequential: bool = True
    """Whether the client has used only one connection at a time."""
    has_other_port: bool = False
    """Whether the server has answered a datagram from another port than the one on which it listens."""
    unrecorded_port: int = 0
    """The port of the server to which the client sent a datagram that is missing from `steps`, because the
    latest reply had not come from that port; 0 if there is none.
    """
    handshake_errors: list[str] = field(default_factory=list)
    imported: list[str] = field(default_factory=list)
    """The names of the installed modules that the run has imported."""


@dataclass
class Outcome:
    """How a run has ended, what it has cost, and the records that it has filled in."""

    failure: str = ""
    """The reason why the case could not be run, or "" if it could."""
    crash: str = ""
    """A description of how the run's process has ended, or "" if it has not."""
    has_server_failed: bool = False
    """Whether the server of a fuzzed client no longer serves a new client."""
    hang: str = ""
    """The stack of the code that is in an endless loop, or a description such as "(in C code)" if there is no
    stack; "" if nothing hangs.
    """
    hang_place: tuple[str, int] | None = None
    """A file and line of the function that contains the endless loop, if the stack shows one."""
    cpu_s: float = 0.0
    work: int = _START_ITERATIONS
    """The run's cost in iterations of the event loop, plus `_START_ITERATIONS` for its start. Unlike a time,
    it is the same in each repetition.
    """
    observed: Observations = field(default_factory=Observations)
    recording: Recording = field(default_factory=Recording)
    results: list[Result] = field(default_factory=list)
    """The results of the calls, if a client is fuzzed."""
    transcripts: list[Transcript] = field(default_factory=list)
    """One for each client of a case with `other`."""
    real_servers: list[str] = field(default_factory=list)
    """In such a case, the names of the hosts that `setup` has added with `real_server`."""
    growing: list[Growth] = field(default_factory=list)
    program: Program = field(default_factory=Program)
    trace: Trace = field(default_factory=Trace)
    batch: list[Outcome] = field(default_factory=list)
    """The outcomes of the cases after the first that were run on the same server. The remaining cases are
    left out after a hang or a crash, after a case that leaves additional resources behind, and at the batch's
    limit of CPU time.
    """
