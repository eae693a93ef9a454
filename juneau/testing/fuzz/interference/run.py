"""One run with two clients. It records the reply to each of their messages, and judges nothing."""

from __future__ import annotations

import asyncio
import contextlib
import math
from dataclasses import replace
from itertools import pairwise
from random import Random
from typing import Any, Final, Literal, NamedTuple, TypeAlias

from juneau.netstack.types import MILLISECOND, SECOND
from juneau.testing.conversation import Client
from juneau.testing.fuzz.interference.others import OtherVpc, RacingClient
from juneau.testing.fuzz.interference.tokens import Token, with_own_tokens
from juneau.testing.fuzz.outcome import Transcript
from juneau.testing.fuzz.run import FLIGHT_S, Case, Conditions, End, Run
from juneau.testing.fuzz.session import Steps, duration, exchanges
from juneau.testing.fuzz.target import LINK, Target
from juneau.testing.fuzz.vpcs import Vpcs, uid_of
from juneau.testing.network import Host
from juneau.testing.network.real_servers.relay_host import RealServerHost
from juneau.testing.strategies import Pause, Receive, Reconnect, Send

Order: TypeAlias = Literal["at once", "first", "second"]
"""When the first client sends its racing message, in relation to that of the other."""

SAME_TIMES: Final = 4
"""Runs with a lower seed differ only in their random numbers. The others also differ in the date, the time
of day and the link's delay.
"""
_FIRST_PORT: Final = 40_000
_LATE_REPLY_S: Final = 2.0
"""The virtual seconds for which the clients keep reading after their last step."""
_ROUNDED_S: Final = 5


class _Unshuffled(Random):
    """Lets the hosts run in a fixed order, so that simultaneous messages arrive alike with each seed."""

    def shuffle(self, x: Any) -> None:
        pass


class _Peer:
    """A client that performs one exchange at a time. The first one connects, and each other has a message."""

    def __init__(self, host: Host, client: Client, steps: Steps, tokens: tuple[Token, ...]) -> None:
        self.host = host
        self.client = client
        self.pending = exchanges((Reconnect(), *steps))
        self._tokens = tokens
        self._messages: list[bytes] = []
        self._reply_starts: list[int] = []
        self._turn = asyncio.Lock()

    def advance(self, count: int | None = 1) -> asyncio.Task[None]:
        """Start the next `count` exchanges, or with None all that are left."""
        due = self.pending[:count]
        del self.pending[:count]
        return self.host.create_task(self._perform(due))

    async def _perform(self, due: list[Steps]) -> None:
        async with self._turn:
            for exchange in due:
                self._reply_starts.append(len(self.client.received))
                for step in exchange:
                    if isinstance(step, Send):
                        step = Send(with_own_tokens(step.data, self._tokens, bytes(self.client.received)))
                        self._messages.append(step.data)
                    with contextlib.suppress(OSError):  # a refused connection shows as a missing reply
                        await self.client.perform(step)
                await asyncio.sleep(FLIGHT_S)

    def transcript(self) -> Transcript:
        received = self.client.received
        spans = pairwise([*self._reply_starts, len(received)])
        return Transcript(self._messages, [bytes(received[start:end]) for start, end in spans])


class _TwoClientsRun(Run):
    _plan: TenantsPlan | RacePlan

    async def main(self) -> None:
        await self.start()
        self._peers: list[_Peer] = []
        self.watchdog.progress = lambda: sum(len(peer.client.sent) for peer in self._peers)
        self._start_s = self.bed.net.now
        self.bed.net.loop._order = _Unshuffled(0)

        seed = self.conditions.seed
        if seed >= SAME_TIMES:
            self.bed.net.wire.impairment = replace(LINK, delay=LINK.delay + seed)
            await asyncio.sleep(1.237_913 * seed)

        peers = await self._interact()
        await asyncio.sleep(_LATE_REPLY_S)
        self.outcome.transcripts = [peer.transcript() for peer in peers]
        hosts = self.bed.net.hosts.values()
        self.outcome.real_servers = [host.name for host in hosts if isinstance(host, RealServerHost)]
        self.outcome.observed.raised = self._take_raised()

    async def _interact(self) -> list[_Peer]:
        """Perform the case. Return the first client, and then the other, if it has come."""
        raise NotImplementedError

    def _add_peer(self, host: Host, address: str, steps: Steps, local_port: int = 0) -> _Peer:
        client = Client(
            address,
            self.bed.port,
            udp=self.bed.udp,
            tls=self.target.tls,
            limit=self.conditions.reply_limit,
            follows=self.target.has_other_port,
            local_port=local_port,
        )
        self._peers.append(_Peer(host, client, steps, self._plan.tokens))
        return self._peers[-1]


class TenantsPlan(NamedTuple):
    """What happens in a run with two VPCs."""

    steps: Steps
    other: OtherVpc
    other_steps: Steps | None
    """None in a control run, in which the other Pod does not come."""
    tokens: tuple[Token, ...]
    reserved_s: float
    """The virtual seconds for the other Pod's steps. They also pass in a control run, so that the first
    client acts at the same times in both.
    """

    @classmethod
    def of(cls, steps: Steps, other: OtherVpc, other_steps: Steps, tokens: tuple[Token, ...]) -> TenantsPlan:
        reserved_s = _seconds_for(_with_fixed_waits(other_steps))
        if other.when != "between":  # rounded, so that many cases have the same control run
            reserved_s = _ROUNDED_S * math.ceil(reserved_s / _ROUNDED_S)
        return cls(steps, other, other_steps, tokens, reserved_s)

    def control(self) -> TenantsPlan:
        if self.other.when in ("between", "replaced"):
            other = replace(self.other, shares="names")
        else:
            other = OtherVpc("before", is_older=self.other.is_older)
        return self._replace(other=other, other_steps=None)


def _with_fixed_waits(steps: Steps) -> Steps:
    """Return the steps with an ample pause for each reply, so that their duration is known beforehand."""
    longest = max((step.delay for step in steps if isinstance(step, Receive)), default=0)
    wait = Pause(2 * longest + 2 * MILLISECOND)
    return tuple(wait if isinstance(step, Receive) else step for step in steps)


def _seconds_for(steps: Steps) -> float:
    return duration(steps) / SECOND + (len(steps) + 2) * FLIGHT_S


class TenantsRun(_TwoClientsRun):
    _plan: TenantsPlan

    def __init__(self, target: Target, plan: TenantsPlan, given: Conditions, end: End) -> None:
        # The older VPC exists in a control run too. With another name there, what its start leaks differs.
        renames_vpc = plan.other_steps is None and plan.other.is_older
        super().__init__(target, Case(plan.steps), given._replace(renames_vpc=renames_vpc), end)
        self._plan = plan
        self._other: _Peer | None = None

    @property
    def _vpcs(self) -> Vpcs:
        assert self.bed.vpcs is not None
        return self.bed.vpcs

    async def _interact(self) -> list[_Peer]:
        other = self._plan.other
        older = self._vpcs.first.name
        newer = self._vpcs.second_name()
        own_vpc, other_vpc = (newer, older) if other.is_older else (older, newer)

        if other.when != "replaced":
            await self._vpcs.add(own_vpc)
        if other.when != "between":
            await self._let_other_come(other_vpc)
        if other.when == "replaced":
            own_vpc = await self._vpcs.replace_first()

        # The node may remember the deleted VPC's connections, as in TIME_WAIT.
        needs_new_port = other.when == "replaced" and not self.bed.udp
        port = _FIRST_PORT // 2 if needs_new_port else _FIRST_PORT
        pod = self._vpcs.add_pod(own_vpc, "client-1", "default", uid_of("first client"))
        own = self._add_peer(pod, self._vpcs.address_in(own_vpc), self._plan.steps, port)

        for number, exchange in enumerate(list(own.pending), -1):
            if (other.when, other.at) == ("between", number):
                await self._let_other_come(other_vpc)
            await self._exchange(own, exchange, deletes=(other.when, other.at) == ("deleted", number))

        return [own, self._other] if self._other else [own]

    async def _exchange(self, own: _Peer, exchange: Steps, *, deletes: bool) -> None:
        other = self._plan.other
        peers = [own]
        if self._other and other.when == "together":
            # Either order may be the one that leaks, so it follows the age of the VPCs.
            peers = [own, self._other] if other.is_older else [self._other, own]
        tasks = {peer: peer.advance() for peer in peers}

        if self._other and deletes:
            await asyncio.sleep(duration(exchange) / SECOND / 2)
            self._vpcs.net.delete_vpc(self._other.host.vpc)
        await tasks[own]

    async def _let_other_come(self, vpc: str) -> None:
        """Let the other Pod perform its steps. That takes equally long whether it comes or not."""
        plan = self._plan
        net = self.bed.net
        ends_at = net.now + 2 * self._start_s + 10 * FLIGHT_S + plan.reserved_s

        if plan.other_steps is not None:
            await self._vpcs.add(vpc)
            if plan.other.when == "together":
                self._other = self._add_other(vpc, plan.other_steps)
            else:
                steps = _with_fixed_waits(plan.other_steps)
                self._other = self._add_other(vpc, steps)
                # It comes as late as possible, because what it leaves behind may soon expire.
                await asyncio.sleep(ends_at - net.now - _seconds_for(steps))
                self._other.advance(None)
        await asyncio.sleep(ends_at - net.now)

        leaving = self._other if plan.other.leaves_first else None
        if leaving:
            leaving.host.boot.run(leaving.client.close)
        await asyncio.sleep(FLIGHT_S)
        if leaving:
            self._vpcs.remove_pod(leaving.host)

    def _add_other(self, vpc: str, steps: Steps) -> _Peer:
        other = self._plan.other
        namespace = "default" if other.shares == "names" else "other"
        name = "client-1" if other.shares == "names" and other.leaves_first else "other-client"
        address_number = 1 if other.shares == "nothing" else 0
        pod = self._vpcs.add_pod(vpc, name, namespace, uid_of("other client"), address_number)
        return self._add_peer(pod, self._vpcs.address_in(vpc), steps, _FIRST_PORT)


class RacePlan(NamedTuple):
    """What happens in a run with two racing messages, or in a control run with one of their orders."""

    steps: Steps
    other: RacingClient
    other_steps: Steps
    tokens: tuple[Token, ...]
    order: Order = "at once"

    def control(self, order: Order) -> RacePlan:
        return self._replace(other=RacingClient(self.other.at), order=order)


class RaceRun(_TwoClientsRun):
    _plan: RacePlan

    def __init__(self, target: Target, plan: RacePlan, given: Conditions, end: End) -> None:
        super().__init__(target, Case(plan.steps), given, end)
        self._plan = plan

    async def _interact(self) -> list[_Peer]:
        plan = self._plan
        own = self._add_peer(self.bed.add_client(), self.bed.address, plan.steps)
        other = self._add_peer(self.bed.add_client(), self.bed.address, plan.other_steps)
        await own.advance(1 + plan.other.at)
        await other.advance(len(other.pending) - 1)

        earlier, later = (other, own) if plan.order == "second" else (own, other)
        task = earlier.advance()
        if plan.order != "at once":
            await self._await_reply(earlier.client, task)
        elif plan.other.delay_us:
            await asyncio.sleep(plan.other.delay_us / SECOND)
        await asyncio.gather(task, later.advance())

        await own.advance(None)
        return [own, other]

    async def _await_reply(self, client: Client, exchange: asyncio.Task[None]) -> None:
        """Wait for the end of `exchange`; with an odd seed, only for the first byte of its reply.

        What depends on the time between the two messages, as with a rate limit, thus varies with the seed.
        """
        size = len(client.received)
        if self.conditions.seed % 2:
            await client.wait(lambda: len(client.received) > size, _LATE_REPLY_S)
        if len(client.received) == size:
            await exchange
