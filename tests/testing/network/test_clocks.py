"""Every way to read the time gives virtual time in a network, and real time outside."""

from __future__ import annotations

import datetime
import queue
import sys
import time
import types

import pytest

from juneau.testing.network import Network

LIBRARY = """
import dataclasses, datetime as dt, time
from datetime import datetime
from time import monotonic, sleep

time_func = time.monotonic

class Client:
    clock = time.perf_counter
    static = staticmethod(time.time)

    def method(self, clock=time.monotonic):
        return clock()

def keyword(*, clock=time.time):
    return clock()

@dataclasses.dataclass
class Event:
    seconds: float = dataclasses.field(default_factory=time.monotonic)
    when: datetime = dataclasses.field(default_factory=datetime.now)
    day: dt.date = dataclasses.field(default_factory=dt.date.today)

def read():
    return [
        monotonic(), time_func(), Client().clock(), Client.static(), Client().method(), keyword(),
        Event().seconds, Event().when.timestamp(), datetime.now(dt.UTC).timestamp(),
        time.clock_gettime(time.CLOCK_MONOTONIC_RAW), time.mktime(time.localtime()),
    ]
"""
HOUR = 3600


@pytest.fixture
def load(monkeypatch):
    def load():
        module = types.ModuleType("library")
        monkeypatch.setitem(sys.modules, "library", module)
        exec(LIBRARY, vars(module))
        return module

    return load


def passed(library):
    """Return how much each clock advances in a virtual hour."""
    with Network() as net, net.entered(net.host("here")):
        before = library.read()
        library.sleep(HOUR)
        return {after - then for then, after in zip(before, library.read(), strict=True)}


def test_clocks_that_a_module_has_bound_are_virtual_and_then_real_again(load):
    library = load()
    assert passed(library) == passed(library) == {HOUR}
    assert library.time_func is time.monotonic
    assert isinstance(time.monotonic, types.BuiltinFunctionType)
    assert library.Client.method.__defaults__ == (time.monotonic,)


def test_a_module_that_was_imported_in_one_network_works_in_the_next_and_outside(load):
    with Network() as net, net.entered(net.host("here")):
        library = load()
    assert passed(library) == {HOUR}
    before = time.monotonic()
    assert before <= library.time_func() <= time.monotonic()


def test_dates_are_virtual_and_of_the_usual_class():
    class Own(datetime.datetime):
        pass

    with Network() as net, net.entered(net.host("here")):
        time.sleep(36 * HOUR)
        now = datetime.datetime.now(tz=datetime.UTC)
        assert (type(now), now.isoformat()) == (datetime.datetime, "2026-01-02T12:00:00+00:00")
        assert datetime.datetime.utcnow() == now.replace(tzinfo=None)
        assert type(Own.now()) is Own
        assert datetime.date.today() == now.astimezone().date()
        assert time.strftime("%Y-%m") == "2026-01"
        assert time.gmtime()[:4] == (2026, 1, 2, 12)
    before = time.time()
    assert before - 1 < datetime.datetime.now().timestamp() < time.time() + 1


def test_today_is_virtual_for_each_class_and_where_a_module_has_bound_it(load):
    class Own(datetime.date):
        pass

    library = load()
    with Network() as net, net.entered(net.host("here")):
        time.sleep(10_000 * 24 * HOUR)
        now = datetime.datetime.now()
        assert now.year == 2053
        assert datetime.date.today() == library.Event().day == Own.today() == now.date()
        assert (type(Own.today()), datetime.datetime.today()) == (Own, now)
    assert library.Event().day.year == time.localtime().tm_year


def test_timeouts_of_the_standard_library_are_virtual():
    with Network() as net, net.entered(net.host("here")):
        with pytest.raises(queue.Empty):
            queue.Queue().get(timeout=HOUR)
        assert net.now == HOUR
