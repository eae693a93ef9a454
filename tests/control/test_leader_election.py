"""Never two leaders at once, whatever happens to the connections; and soon a new one when a leader exits."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

import pytest
from hypothesis import given
from hypothesis import strategies as st

from juneau.control.controllers.leader_election import ElectionTimings, LeaderElection, LeadershipLost
from juneau.testing.network import Network
from tests.control.json_api import Client, JsonApi, Trouble

LEASE = "/apis/coordination.k8s.io/v1/namespaces/juneau-system/leases/juneau-controller"
TERMS = ElectionTimings()


class Candidate:
    """A process that exits when it loses the Lease, and is started again after a second."""

    def __init__(self, name: str, api: JsonApi, leaders: list[str]) -> None:
        self.name, self.client, self._leaders = name, Client(api), leaders
        self._starts = 0
        self.task = asyncio.create_task(self._live())

    async def _live(self) -> None:
        while True:
            self._starts += 1
            identity = f"{self.name}-{self._starts}"
            try:
                await LeaderElection(self.client, "juneau-system", "juneau-controller", identity).lead(
                    self._work
                )
            except LeadershipLost:
                await asyncio.sleep(1)

    async def _work(self) -> None:
        self._leaders.append(self.name)
        assert len(self._leaders) == 1, f"two leaders: {self._leaders}"
        try:
            await asyncio.sleep(1e9)
        finally:
            self._leaders.remove(self.name)


def simulate(main: Callable[[JsonApi, list[Candidate], list[str]], Awaitable[None]], seed: int = 0) -> None:
    """Run `main` in virtual time beside three candidates."""

    async def run() -> None:
        api, leaders = JsonApi(), list[str]()
        candidates = [Candidate(name, api, leaders) for name in "abc"]
        await main(api, candidates, leaders)
        for candidate in candidates:
            assert not candidate.task.done(), candidate.task
            candidate.task.cancel()
        await asyncio.wait([candidate.task for candidate in candidates])

    with Network(seed) as network:
        network.run(run())


troubles: st.SearchStrategy[Trouble] = st.sampled_from(["", "refused", "silent", "answer lost"])


@given(
    st.lists(st.tuples(st.integers(0, 2), troubles, st.sampled_from([0.005, 1, 5, 12, 30])), max_size=20),
    st.integers(0, 99),
)
def test_there_is_never_more_than_one_leader(steps: list[tuple[int, Trouble, float]], seed: int):
    async def main(api: JsonApi, candidates: list[Candidate], leaders: list[str]) -> None:
        for number, trouble, seconds in steps:
            candidates[number].client.trouble = trouble
            await asyncio.sleep(seconds)
        for candidate in candidates:
            candidate.client.trouble = ""
        await asyncio.sleep(100)
        assert len(leaders) == 1

    simulate(main, seed)


@pytest.mark.parametrize("seed", range(10))
@pytest.mark.parametrize(("trouble", "seconds"), [("refused", TERMS.lease), ("", 3)])
def test_another_process_takes_over_within_the_lease(trouble: Trouble, seconds: float, seed: int):
    """At once if the leader exited cleanly."""

    async def main(api: JsonApi, candidates: list[Candidate], leaders: list[str]) -> None:
        await asyncio.sleep(30)
        (first,) = (candidate for candidate in candidates if candidate.name in leaders)
        first.client.trouble = trouble
        first.task.cancel()
        await asyncio.sleep(seconds)
        assert leaders
        assert first.name not in leaders
        candidates.remove(first)

    simulate(main, seed)


@pytest.mark.parametrize("time", ["1970-01-01T00:00:00.000000Z", "2999-01-01T00:00:00.000000Z"])
def test_times_in_the_lease_do_not_matter(time: str):
    """The clocks of machines differ."""

    async def main(api: JsonApi, candidates: list[Candidate], leaders: list[str]) -> None:
        await asyncio.sleep(30)
        before = list(leaders)
        for _ in range(100):
            api.objects[LEASE]["spec"] |= {"renewTime": time, "acquireTime": time}
            await asyncio.sleep(1)
            assert leaders == before

    simulate(main)


def test_a_label_on_the_lease_does_not_end_the_leader():
    async def main(api: JsonApi, candidates: list[Candidate], leaders: list[str]) -> None:
        await asyncio.sleep(30)
        before = list(leaders)
        for number in range(50):
            lease = api.handle("GET", LEASE, None)
            lease["metadata"]["labels"] = {"number": str(number)}
            api.handle("PUT", LEASE, lease)
            await asyncio.sleep(1)
            assert leaders == before

    simulate(main)


def test_a_leader_gives_up_at_the_deadline_also_if_the_timer_fires_a_tick_early(monkeypatch):
    """uvloop rounds delays to milliseconds."""
    real = asyncio.timeout_at
    monkeypatch.setattr(asyncio, "timeout_at", lambda when: real(when - 0.0004))

    async def main(api: JsonApi, candidates: list[Candidate], leaders: list[str]) -> None:
        await asyncio.sleep(0.5)
        assert leaders
        for candidate in candidates:
            candidate.client.trouble = "silent"
        await asyncio.sleep(TERMS.deadline)
        assert not leaders

    simulate(main)


def test_the_log_names_a_timeout(caplog: pytest.LogCaptureFixture):
    async def main(api: JsonApi, candidates: list[Candidate], leaders: list[str]) -> None:
        await asyncio.sleep(30)
        for candidate in candidates:
            candidate.client.trouble = "silent"
        await asyncio.sleep(60)

    simulate(main)
    assert "lease juneau-controller: timed out" in caplog.messages
