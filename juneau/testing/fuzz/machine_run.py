"""The forked process of a `ServerMachine`, the Hypothesis state machine that tests a server.

This process has the simulated network with the server. The machine sends it one `Command` at a time, and gets
an `Answer` to each. Both identify a client's connection by a number.
"""

from __future__ import annotations

import asyncio
import inspect
import itertools
import pickle
import traceback
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from typing import IO, Any, Final, NamedTuple

from juneau.testing.conversation import Client
from juneau.testing.fuzz.exceptions import Raised
from juneau.testing.fuzz.run import FLIGHT_S, Case, Conditions, End, Run
from juneau.testing.fuzz.session import cut
from juneau.testing.fuzz.target import Target
from juneau.testing.network import Host
from juneau.testing.strategies import Step

LOSS_S: Final = 0.1
"""The virtual seconds for which one direction of a connection drops all packets when the machine injects a
loss. TCP retransmits after twice as long.
"""
_POLLS: Final = 50


class Command(NamedTuple):
    method: str
    """The name of the method of `MachineRun` to call."""
    arguments: tuple[Any, ...]


class Answer(NamedTuple):
    value: Any
    error: Exception | None
    now: float
    raised: list[Raised]
    received_at: float
    """The virtual time at which any connection has last received data."""
    ended: frozenset[int]
    """The numbers of the connections that the server has closed or reset."""


@dataclass
class _Peer:
    host: Host
    client: Client
    consumed: int = 0


class MachineRun(Run):
    def __init__(
        self,
        target: Target,
        given: Conditions,
        pools: Counter[str],
        commands: IO[bytes],
        answers: IO[bytes],
        end: End,
    ) -> None:
        """`pools` counts, by `Resource.kind`, what the server has kept in earlier examples without leaking.

        The run does not wait for so many to end, which is costly if the server has frequent timers. But it
        still repeats the example to see whether they grow, because a leak may be smaller than a pool.
        """

        def close_and_end(outcome: Any) -> Any:
            answers.close()  # the machine then reads the outcome
            end(outcome)

        super().__init__(target, Case(None), given, close_and_end)
        self._pools = pools.copy()
        self._commands = commands
        self._answers = answers
        self._peers: dict[int, _Peer] = {}
        self._log: list[Command] = []

    async def main(self) -> None:
        await self.start()
        self._allow_present_resources()
        while True:
            self.watchdog.progress = itertools.count().__next__  # the machine may stop in a debugger
            command = pickle.load(self._commands)
            self.watchdog.progress = lambda: -len(self._log)
            if isinstance(command, Case):  # that of the next client
                break
            value, error = await self._execute(command)
            self._log.append(command)
            clients = {number: peer.client for number, peer in self._peers.items()}
            received_at = max((each.received_at for each in clients.values()), default=0.0)
            ended = frozenset(number for number, each in clients.items() if each.ended_at is not None)
            pickle.dump(
                Answer(value, error, self.bed.net.now, self._take_raised(), received_at, ended), self._answers
            )
            self._answers.flush()
        self._close_all()
        left = await self._settle()
        self.outcome.observed.raised = self._take_raised()
        self.outcome.observed.leaked = await self._growing(left)
        self.conditions = self.conditions._replace(next_client=command)
        await self._let_next_client_come([self.outcome])

    async def _execute(self, command: Command) -> tuple[Any, Exception | None]:
        try:
            return await getattr(self, command.method)(*command.arguments), None
        except OSError as error:
            return None, error
        except Exception:  # noqa: BLE001 (the machine raises it)
            return None, RuntimeError(f"in the network's process:\n{traceback.format_exc()}")

    def _excess(self) -> Counter[str]:
        """Return how many more resources of each kind the server has than at its start."""
        return Counter(each.kind for each in self._left()) - self._allowed

    def _has_cleaned_up(self) -> bool:
        return self._excess() <= self._pools

    async def _repeat(self) -> None:
        # What the repetition adds would count as a leak, so it gets the whole time to end.
        self._pools &= self._excess()

        for command in self._log:
            self.watchdog.progress = lambda: id(command)  # noqa: B023
            if command.method != "call":
                await self._execute(command)
        self._close_all()

    def _close_all(self) -> None:
        for peer in self._peers.values():
            if peer.host.up:
                peer.host.boot.run(peer.client.close)

    # Commands

    async def ready(self) -> None:
        """Do nothing. The answer tells the machine that the server has started."""

    async def connect(self, number: int, vpc: str) -> None:
        async def create() -> Client:
            return Client(address, self.bed.port, tls=self.target.tls)

        address = self.bed.address
        if vpc and self.bed.vpcs is not None:
            await self.bed.vpcs.add(vpc)
            address = self.bed.vpcs.address_in(vpc)

        host = self.bed.add_client(vpc)
        peer = _Peer(host, await host.run(create()))
        self._peers[number] = peer
        await host.run(peer.client.connect())
        await asyncio.sleep(FLIGHT_S)

    async def perform(self, number: int, *steps: Step) -> None:
        async def in_turn() -> None:
            for step in steps:
                await peer.client.perform(step)

        peer = self._peers[number]
        await peer.host.run(in_turn())
        await asyncio.sleep(FLIGHT_S)

    async def send(self, number: int, data: bytes, offsets: list[int], lost: str) -> None:
        """Send `data` on a connection, cut at `offsets`.

        `lost` is "request" or "reply" for the direction in which packets are lost at first, or "" for no
        loss.
        """
        net = self.bed.net
        host = self._peers[number].host
        source, target = (host, self.bed.host) if lost == "request" else (self.bed.host, host)
        if lost:
            net.partition(source, target, one_way=True)
        await self.perform(number, *cut(data, offsets))
        if lost:
            await asyncio.sleep(LOSS_S)
            net.heal(source, target)
            await asyncio.sleep(3 * LOSS_S)
            for _ in range(_POLLS):  # a later request on another connection must not overtake it
                if any(each.send_queue_bytes for each in host.aio.stack.tcp.connections()):
                    await asyncio.sleep(LOSS_S)

    async def read(self, number: int, wanted: int | bytes, timeout: float) -> bytes:
        """Return a connection's next bytes. `wanted` is their number, or the bytes with which they end.

        After `timeout` virtual seconds, or at the end of the connection, return what has come.
        """

        def end() -> int | None:
            if isinstance(wanted, int):
                return start + wanted if len(received) >= start + wanted else None
            found = received.find(wanted, start)
            return found + len(wanted) if found >= 0 else None

        peer = self._peers[number]
        received = peer.client.received
        start = peer.consumed
        await peer.host.run(peer.client.wait(lambda: end() is not None, timeout))
        found_end = end()
        peer.consumed = len(received) if found_end is None else found_end
        return bytes(received[start : peer.consumed])

    async def wait(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    async def call(self, function: Callable[..., Any], *args: Any) -> Any:
        result = function(self.bed.net, *args)
        result = await result if inspect.isawaitable(result) else result
        pickle.dumps(result)
        return result
