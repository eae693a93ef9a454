"""The ordinary session: how it is recorded, and how other steps relate to it.

The ordinary session is the correct exchange with the server that the user has given to the fuzzer. It is a
list of a client's steps, such as `Send`, `Receive` and `Pause`. A message is the data of one `Send`. A case
is a variation of these steps that may provoke a bug.
"""

from __future__ import annotations

import re
import ssl
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import groupby, pairwise, takewhile
from typing import Any, Final, NamedTuple, TypeAlias

from juneau.netstack.types import MILLISECOND, SECOND, Buffer, Micros
from juneau.netstack.wire.tcp import FIN, SYN
from juneau.testing import packets
from juneau.testing.fuzz.mutations import Edit, apply, replacement_of_a_word
from juneau.testing.network import Host
from juneau.testing.network.scheduler.loop import running_boot
from juneau.testing.network.stdlib.tls import TlsOnSocket
from juneau.testing.strategies import (
    Abort,
    Close,
    Pause,
    Receive,
    Reconnect,
    ResumeReading,
    Send,
    Shutdown,
    StartTls,
    Step,
    StopReading,
)

Steps: TypeAlias = tuple[Step, ...]

CUT: Final = Pause(10)
"""A pause of 10 microseconds that separates two segments. It is enough, as virtual time advances only when
the server is idle.
"""
_IN_VAIN: Final = Pause(10 * SECOND)
"""How long a client counts as idle if its case waits for more reply bytes than its messages get in the
ordinary session. It sends nothing until its `Receive` step gives up, so the server may time it out.
"""
_REPEATED: Final = re.compile(rb"(.{1,200}?)\1{7,}", re.DOTALL)


def joined(steps: Iterable[Step]) -> Steps:
    """Return the steps with adjacent `Send`s merged, because TCP keeps no boundary between them. A `Send`
    that is still empty is dropped.
    """
    result: list[Step] = []
    for is_data, group in groupby(steps, lambda step: isinstance(step, Send)):
        if not is_data:
            result += group
            continue
        data = b"".join(messages(group))
        if data:
            result.append(Send(data))
    return tuple(result)


def cut(data: bytes, offsets: Iterable[int], pause: Pause = CUT) -> Steps:
    """Return the steps that send `data` with a pause at each of these offsets."""
    bounds = [0, *sorted(at for at in offsets if 0 < at < len(data)), len(data)]
    return tuple(step for start, end in pairwise(bounds) for step in (pause, Send(data[start:end])))[1:]


def repetitions(data: bytes) -> list[tuple[bytes, int]]:
    """Split `data` into pairs `(unit, count)`, such that joining each `unit * count` gives `data` again.

    A unit of up to 200 bytes counts as repeated if it occurs at least 8 times in a row, and fills at least 32
    bytes. All other data has the count 1.
    """
    parts = []
    at = 0
    for found in _REPEATED.finditer(data):
        if len(found[0]) >= 32:
            parts += [(data[at : found.start()], 1), (found[1], len(found[0]) // len(found[1]))]
            at = found.end()
    return [part for part in (*parts, (data[at:], 1)) if part[0]]


def is_valid(steps: Iterable[Step]) -> bool:
    """Return whether nothing is sent on a connection after its `Shutdown`."""
    kinds = [type(step) for step in steps if isinstance(step, Send | Shutdown | Reconnect)]
    return (Shutdown, Send) not in pairwise(kinds)


def messages(steps: Iterable[Step]) -> list[bytes]:
    return [step.data for step in steps if isinstance(step, Send)]


def exchanges(steps: Steps) -> list[Steps]:
    """Split the steps before each message. The first part has no message, and may be empty."""
    starts = [index for index, step in enumerate(steps) if isinstance(step, Send)]
    return [steps[start:end] for start, end in pairwise([0, *starts, len(steps)])]


def without_messages(steps: Steps, start: int, end: int) -> Steps:
    """Return the steps without the messages from number `start` up to `end`, and without their waits.

    A message that leads to a TLS handshake on its connection stays, because the later ones need it.
    """
    kept, *parts = exchanges(steps)
    for number, part in enumerate(parts):
        starts_tls = any(isinstance(step, StartTls) for step in part) and Reconnect() not in part
        if starts_tls or not start <= number < end:
            kept += part
    return kept


def positioned(steps: Iterable[Step]) -> Iterator[tuple[int, Step]]:
    """Yield each step with the number of bytes that are sent before it."""
    offset = 0
    for step in steps:
        yield offset, step
        if isinstance(step, Send):
            offset += len(step.data)


def duration(steps: Iterable[Step]) -> Micros:
    """Return the sum of the steps' pauses and of the reply delays that their `Receive` steps expect, in
    microseconds.
    """
    total = 0
    for step in steps:
        if isinstance(step, Pause):
            total += step.duration
        elif isinstance(step, Receive):
            total += step.delay
    return total


class Shape(NamedTuple):
    """How the steps of a case differ from the session. This decides which reactions of a server are
    legitimate.
    """

    is_damaged: bool
    """Whether the steps count as invalid input: their data is not a prefix of the session's, or they skip a
    step that cannot be pipelined, such as the wait for a greeting or a `StartTls`.
    """
    is_truncated: bool
    """Whether the steps end within a message, or before the first."""
    is_pipelined: bool
    """Whether a message is sent before the reply to an earlier one was read."""
    cuts: tuple[int, ...]
    """The indexes of the pauses and other steps that come between two parts of one message of the session."""
    control: Steps | None
    """The first steps of the ordinary session that send the same data as the case, and so must get the same
    reply. It is None if the case sends invalid input, ends within a message, or changes the session's waits,
    pauses, or steps such as `Shutdown`. Additional pauses do not count as a change.
    """
    longest_pause: Micros = 0
    """The longest pause that the steps add to the session while the client is connected."""


class Session:
    def __init__(self, steps: Sequence[Step], *, udp: bool) -> None:
        self.steps = tuple(steps)
        self.udp = udp
        self.messages = {index: step.data for index, step in enumerate(steps) if isinstance(step, Send)}
        """The data of each `Send`, by its index in `steps`."""
        self.data = b"".join(self.messages.values())
        self.reply_size = _awaited(steps)
        self._positioned = list(positioned(steps))
        self._starts = {self._positioned[index][0]: index for index in self.messages}
        self._barriers = self._find_barriers()

    def _find_barriers(self) -> set[int]:
        """Return the offsets in the sent data at which a client must first wait for the server, and cannot
        pipeline.

        These are the start (for a greeting), a `StartTls`, `Reconnect` or `Shutdown`, and a change from text
        to binary messages.
        """
        found = {0} | {at for at, s in self._positioned if isinstance(s, StartTls | Reconnect | Shutdown)}
        was_text = False
        for at, index in self._starts.items():
            is_text = all(32 <= byte < 127 or byte in b"\r\n\t" for byte in self.messages[index][:4])
            if was_text and not is_text:
                found.add(at)
            was_text = is_text
        return found

    def may_pipeline(self, index: int) -> bool:
        """Return whether the message at this index may be sent without waiting for a reply."""
        return self._positioned[index][0] not in self._barriers

    def in_one_go(self, steps: Steps) -> Steps:
        """Return `steps` with all messages sent at once, followed by one wait for all replies. This saves
        packets.

        Return them unchanged for UDP, if the session cannot be pipelined throughout, or if a step other than
        `Send` and `Receive` follows the first message.
        """
        if self.udp or self._barriers - {0}:
            return steps
        first = next((index for index, step in enumerate(steps) if isinstance(step, Send)), len(steps))
        rest = steps[first:]
        if not all(isinstance(step, Send | Receive) for step in rest):
            return steps
        waits = [step for step in rest if isinstance(step, Receive)]
        wait = [Receive(_awaited(waits), duration(waits))] if waits else []
        return joined((*steps[:first], *(step for step in rest if isinstance(step, Send)), *wait))

    def through(self, offset: int) -> Steps:
        """Return the session's steps before the first message that begins at byte `offset` of the sent data
        or later, or all steps if none does. With 0, these are the steps that await a greeting.
        """
        return self.steps[: next((index for at, index in self._starts.items() if at >= offset), None)]

    def end_of(self, index: int) -> int:
        """Return the index of the first `Send` after the step `index`, or the number of steps if none
        follows.
        """
        return next((later for later in self.messages if later > index), len(self.steps))

    def replaced_word(self, steps: Steps) -> tuple[int, Edit] | None:
        """If `steps` are the start of the session with one word replaced in their last message, return that
        message's index in `steps` and the edit.

        Return None for all other steps, and also unless both `steps` and the session wait for a reply to that
        message.
        """
        index = len(steps) - 2
        if index not in self.messages or steps[:index] != self.steps[:index]:
            return None
        last, wait = steps[index:]
        if not (isinstance(last, Send) and isinstance(wait, Receive) and self.has_reply(index)):
            return None
        edit = replacement_of_a_word(self.messages[index], last.data)
        return None if edit is None else (index, edit)

    def has_reply(self, index: int) -> bool:
        return any(isinstance(step, Receive) for step in self.steps[index + 1 : index + 2])

    def with_edit(self, index: int, edit: Edit) -> Steps:
        """Return the session's steps through the message at `index` and the wait for its reply, with `edit`
        applied to that message.
        """
        data = apply(self.messages[index], edit, with_lengths=True)
        return *self.steps[:index], Send(data), self.steps[index + 1]

    def shape(self, steps: Steps) -> Shape:
        sent = messages(steps)
        placed = list(positioned(steps))
        size = sum(map(len, sent))
        if self.udp:
            is_intact = sent == list(self.messages.values())[: len(sent)]
        else:
            is_intact = self.data.startswith(b"".join(sent))
        performed = set(placed)
        moved = [e for e in self._positioned if e[0] < size and _is_event(e[1]) and e not in performed]
        is_damaged = not is_intact or any(at in self._barriers for at, _ in moved)
        boundaries = {*self._starts, len(self.data)}
        control = self.through(size)
        is_comparable = not is_damaged and size in boundaries and _follows(steps, control)
        cuts = [i for i, (at, step) in enumerate(placed) if at not in boundaries and type(step) is not Send]
        return Shape(
            is_damaged=is_damaged,
            is_truncated=size not in boundaries or (size == 0 and bool(self.data)),
            is_pipelined=bool(moved) or (StopReading() in steps and len(sent) > 1),
            cuts=tuple(cuts),
            control=control if is_comparable else None,
            longest_pause=self._longest_added_pause(steps, control),
        )

    def _longest_added_pause(self, steps: Steps, control: Steps) -> Micros:
        connected = takewhile(lambda step: not isinstance(step, Abort | Close), steps)
        pauses = {step for step in connected if isinstance(step, Pause)}.difference(self.steps)
        if _awaited(steps) > _awaited(control) and Shutdown() not in steps:
            pauses.add(_IN_VAIN)
        return max((pause.duration for pause in pauses), default=0)


def _follows(steps: Steps, control: Steps) -> bool:
    """Return whether `steps` keep the structure of `control`, a start of the ordinary session.

    Both must have the same steps in the same order, apart from those that send, pause, or stop or resume
    reading. And each pause of `control` must occur in `steps` after the same number of sent bytes.
    """
    if list(filter(_is_event, steps)) != list(filter(_is_event, control)):
        return False
    performed = set(positioned(steps))
    return all((at, step) in performed for at, step in positioned(control) if isinstance(step, Pause))


def _awaited(steps: Iterable[Step]) -> int:
    return sum(step.size for step in steps if isinstance(step, Receive))


def _is_event(step: Step) -> bool:
    return not isinstance(step, Send | Pause | StopReading | ResumeReading)


class Recorder:
    """Turns what a host exchanges with one port into steps. For TLS, it records the plaintext.

    It replaces methods of `ssl` for good, so it belongs into a forked process.
    """

    def __init__(self, host: Host, address: str, port: int, *, udp: bool) -> None:
        self.received = bytearray()
        self.is_used = False
        self.is_sequential = True
        """Whether the client uses one connection at a time. Steps cannot express several at once."""
        self.has_other_port = False
        """Whether the server has answered a datagram from another port."""
        self.unrecorded_port = 0
        """The port of the server to which the client sent a datagram that is missing from the steps, because
        the latest reply had not come from that port; 0 if there is none.
        """
        self._host = host
        self._server = packets.address(address)
        self._port = port
        self._udp = udp
        self._destination = port
        """The server's port to which a replaying UDP client would send its next datagram: the source port of
        the latest reply on its socket, and before any reply the port on which the server listens.
        """
        self._steps: list[Step] = []
        self._local_port = 0
        self._next_seq: dict[str, int] = {}
        self._tls: Any = None
        self._reply_start = 0
        self._acted_at = self._received_at = host.network.clock.now
        host.aio.observe(self._on_packet)
        for kind in (ssl.SSLObject, TlsOnSocket):
            for name in ("do_handshake", "read", "write"):
                setattr(kind, name, self._observed(name, getattr(kind, name)))

    def steps(self) -> Steps:
        self._add()
        return tuple(self._steps) if self._udp else joined(self._steps)

    def _add(self, *actions: Step) -> None:
        """Append a `Receive` for the bytes that have arrived since the client's last action, a `Pause` if it
        was then idle for at least 1 ms, and then the steps `actions`.
        """
        now = self._host.network.clock.now
        size = len(self.received) - self._reply_start
        if size:
            self._steps.append(Receive(size, round(self._received_at - self._acted_at, -3)))
        idle = now - max(self._acted_at, self._received_at)
        if idle >= MILLISECOND and self.is_used:
            self._steps.append(Pause(round(idle, -3)))
        self._steps += actions
        self._reply_start = len(self.received)
        self._acted_at = now
        self.is_used = True

    def _on_data(self, is_sent: bool, data: bytes) -> None:
        if is_sent:
            self._add(Send(data))
        else:
            self.received += data
            self._received_at = self._host.network.clock.now

    def _on_packet(self, direction: str, pieces: tuple[Buffer, ...], *_: object) -> None:
        raw = b"".join(pieces)
        is_sent = direction == "out"
        if raw[0] >> 4 != 4:
            return
        ip = packets.Ipv4.decode(raw)
        body = raw[ip.header_length :]
        source = int.from_bytes(body[:2])
        target = int.from_bytes(body[2:4])
        local, remote = (source, target) if is_sent else (target, source)
        if ip.proto != (packets.UDP if self._udp else packets.TCP):
            return
        is_server = (ip.dst if is_sent else ip.src) == self._server
        if remote != self._port and not (self._udp and is_server and self.is_used):
            return
        self._on_exchange(direction, local, remote, body)

    def _on_exchange(self, direction: str, local: int, remote: int, body: bytes) -> None:
        """Record a TCP segment or UDP datagram between the client's port `local` and the server's port
        `remote`.

        `direction` is "out" if the client has sent it, and "in" if it has received it. `body` is the IP
        payload, so it begins with the TCP or UDP header.
        """
        is_sent = direction == "out"
        tcp = None if self._udp else packets.Tcp.decode(body)
        is_new = local != self._local_port or self._destination != remote
        if is_sent and is_new and remote != self._port:
            self.unrecorded_port = remote
            return
        if is_sent and is_new and (tcp is None or tcp.flags & SYN):
            if self.is_used:
                self._add(Reconnect())
            else:
                self._add()
            self._local_port = local
            self._destination = remote
            self._tls = None
        if local != self._local_port:
            self.is_sequential &= tcp is not None and not (tcp.payload and self._is_open(local))
        elif tcp is None:
            self._destination = remote
            self.has_other_port |= remote != self._port
            self._on_data(is_sent, body[8:])
        else:
            self._on_segment(direction, local, tcp)

    def _on_segment(self, direction: str, local: int, tcp: packets.Tcp) -> None:
        is_sent = direction == "out"
        if tcp.flags & SYN:
            self._next_seq[direction] = (tcp.seq + 1) % 2**32
        elif tcp.seq == self._next_seq.get(direction) and self._tls is None:  # no retransmission
            self._next_seq[direction] = (tcp.seq + len(tcp.payload) + bool(tcp.flags & FIN)) % 2**32
            if tcp.payload:
                self._on_data(is_sent, tcp.payload)
            if is_sent and tcp.flags & FIN and self._is_open(local):
                self._add(Shutdown())

    def _is_open(self, port: int) -> bool:
        return any(c.local.port == port and not c.detached for c in self._host.aio.stack.tcp.connections())

    def _observed(self, name: str, real: Callable[..., Any]) -> Callable[..., Any]:
        def method(tls: Any, *args: Any, **kwargs: Any) -> Any:
            if getattr(running_boot(), "host", None) is not self._host:
                return real(tls, *args, **kwargs)
            if self._tls is None and name == "do_handshake":
                self._tls = tls
                self._add(StartTls())
            result = real(tls, *args, **kwargs)
            if tls is not self._tls:
                pass
            elif name == "write":
                self._on_data(True, bytes(args[0])[:result])
            elif name == "read" and result:
                self._on_data(False, bytes(args[1][:result]) if isinstance(result, int) else result)
            elif self._steps[-1] == StartTls():
                self._steps[-1] = StartTls(tls.server_hostname or "", tls.selected_alpn_protocol() or "")
            return result

        return method
