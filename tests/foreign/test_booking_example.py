"""examples/booking with a real PostgreSQL. `make foreign` also runs its 200 schedules."""

import asyncio
import sys
import time
from pathlib import Path

import asyncpg
import pytest
from hypothesis import given, settings

from juneau.testing.network import Crash, Delay, LookupFailure, Loss, Network, Schedule
from tests.timing.busy_process import busy_process

with pytest.MonkeyPatch.context() as patch:
    patch.syspath_prepend(Path(__file__).parents[2] / "examples/booking")
    import local_postgres
    import test_booking as example

    del sys.modules["test_booking"]  # pytest may collect it too


@pytest.fixture(scope="module", autouse=True)
def _has_postgres(require):
    require("" if local_postgres.programs() else "no PostgreSQL")


postgres = example.postgres


@pytest.mark.slow
def test_hypothesis_finds_the_double_booking_and_shrinks_it_and_the_key_prevents_it(postgres):
    tried = []

    @settings(example.search, derandomize=True, database=None)
    @given(example.schedules)
    def search(schedule):
        tried.append(schedule)
        example.check(postgres, schedule, with_keys=False)

    with pytest.raises(AssertionError):
        search()
    assert 1 <= len(tried[-1]) <= 2
    guests = [guest for (guest,) in example.sql(postgres, "SELECT guest FROM bookings")]
    assert len(guests) > len(set(guests))
    example.check(postgres, tried[-1], with_keys=True)


@pytest.mark.slow
def test_a_schedule_gives_the_same_result_20_times_also_beside_a_busy_process(postgres):
    schedule = Schedule(
        Loss("api", "db", at=0, until=2, rate=0.2),
        Crash("db", at=0.9, until=1.0),
        LookupFailure("db", at=1, until=1.5),
        Delay("client", "api", at=1.5, until=3, ms=500),
    )
    results = [example.check(postgres, schedule, with_keys=True) for _ in range(15)]
    with busy_process():
        results += [example.check(postgres, schedule, with_keys=True) for _ in range(5)]
    assert results == results[:1] * 20
    assert [number for number, _ in results[0][1]] != [1, 2, 3, 4, 5], "a booking was retried"


def with_two_connections(port, main, **options):
    async def connected():
        one, other = [await asyncpg.connect("postgresql://postgres@db/postgres") for _ in range(2)]
        try:
            return await main(net, one, other)
        finally:
            one.terminate()
            other.terminate()

    with Network(date=example.DATE) as net:
        db, app = net.real_server("db", port, port=5432, **options), net.host("app")
        net.link(db, app, delay_ms=10)
        return net.run(connected(), on=app)


def test_a_statement_waits_for_a_lock_in_virtual_time(postgres):
    async def main(net, one, other):
        await one.execute("BEGIN; LOCK bookings")
        waiting = asyncio.create_task(other.execute("SELECT count(*) FROM bookings"))
        await asyncio.sleep(3600 - net.now)
        assert not waiting.done()
        await asyncio.gather(one.execute("COMMIT"), waiting)
        return net.now

    assert with_two_connections(postgres, main, pace_s=0.05) == pytest.approx(3600.02, abs=1e-6)


def test_a_long_query_takes_no_virtual_time_and_the_timers_of_the_server_fire(postgres):
    async def main(net, one, other):
        before = time.monotonic()
        await one.execute("SELECT count(*) FROM generate_series(1, 500000)")
        assert time.monotonic() - before == pytest.approx(0.02)
        await other.execute("SET statement_timeout = 50")
        await one.execute("BEGIN; LOCK bookings")
        with pytest.raises(asyncpg.QueryCanceledError, match="statement timeout"):
            await other.execute("SELECT count(*) FROM bookings")

    with_two_connections(postgres, main, pace_s=200)


def test_virtual_time_waits_for_the_result_that_follows_a_notice(postgres):
    async def main(net, one, other):
        result = await one.execute("DROP TABLE IF EXISTS missing; SELECT pg_sleep(0.2)", timeout=3600)
        await asyncio.sleep(3600)  # in real time, this test would time out
        return result

    assert with_two_connections(postgres, main, pace_s=3600) == "SELECT 1"


def test_a_crash_rolls_open_transactions_back(postgres):
    async def main(net, one, other):
        await one.execute("BEGIN; INSERT INTO bookings (guest) VALUES ('uncommitted')")
        net.hosts["db"].crash()
        with pytest.raises(asyncpg.ConnectionDoesNotExistError):
            await one.execute("COMMIT")

    with_two_connections(postgres, main)
    assert not example.sql(postgres, "SELECT 1 FROM bookings WHERE guest = 'uncommitted'")
    assert not example.sql(postgres, "SELECT 1 FROM pg_stat_activity WHERE state = 'idle in transaction'")
