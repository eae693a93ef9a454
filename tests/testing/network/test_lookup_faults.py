"""Names with several hosts, and faults of lookups in schedules."""

from __future__ import annotations

import socket
import time

import pytest
from hypothesis import Phase, find, given, settings

import juneau.testing.network
from juneau.netstack.types import Misuse
from juneau.testing.network import (
    Crash,
    Delay,
    LookupChange,
    LookupDelay,
    LookupFailure,
    Loss,
    Network,
    Partition,
    Schedule,
    fault_schedules,
)
from tests.harness.example_counts import scaled

A, B = "10.0.0.1", "10.0.0.2"
FIXED = settings(
    max_examples=500, deadline=None, derandomize=True, database=None, phases=[Phase.generate, Phase.shrink]
)


def cluster(*faults):
    net = Network()
    a, _, _ = net.host("a"), net.host("b"), net.host("app")
    net.dns_record("db", a)
    net.inject(Schedule(*faults))
    return net


def lookups(*faults):
    """Look "db" up after 0, 10 and 20 s. Return each result, and the time that it took."""
    results = []
    with cluster(*faults) as net, net.entered(net.hosts["app"]):
        for start in (0, 10, 20):
            time.sleep(max(start + 0.001 - net.now, 0))  # delays add up, also to more than 10 s
            try:
                result = socket.gethostbyname_ex("db")[2]
            except socket.gaierror as error:
                result = error.errno
            results.append((result, round(net.now - start, 2)))
    return results


@pytest.mark.parametrize(
    ("faults", "during"),
    [
        ([LookupDelay("db", at=5, until=11, ms=3000)], ([A], 3)),
        ([LookupFailure("db", at=5, until=15)], (socket.EAI_AGAIN, 0)),
        ([LookupFailure("DB", at=5, until=15, nxdomain=True, on="app")], (socket.EAI_NONAME, 0)),
        ([LookupChange("db", at=5, until=15, to=["b", "a"])], ([B, A], 0)),
        (
            [LookupDelay("db", at=5, until=15, ms=5000), LookupFailure("db", at=5, until=15)],
            (socket.EAI_AGAIN, 5),
        ),
        ([LookupFailure("db", at=5, until=8), LookupFailure("db", at=6, until=15)], (socket.EAI_AGAIN, 0)),
        ([LookupFailure("db", at=5, until=15, on="b"), LookupFailure("a", at=5, until=15)], ([A], 0)),
    ],
    ids=str,
)
def test_a_fault_applies_to_the_lookups_that_begin_during_it(faults, during):
    assert lookups(*faults) == [([A], 0), during, ([A], 0)]


def test_a_name_can_have_several_hosts_rotate_and_be_removed():
    with cluster() as net, net.entered(net.hosts["app"]):
        net.dns_record("db", net.hosts["a"], net.hosts["b"], rotate=True)
        assert [socket.gethostbyname_ex("db")[2] for _ in range(3)] == [[A, B], [B, A], [A, B]]
        net.dns_record("db")
        with pytest.raises(socket.gaierror):
            socket.gethostbyname("db")


SCHEDULES = fault_schedules(
    ["a", "b", "app"], until=10, crash=["a", "b"], lookups={"db": ["a", "b"], "a": []}
)


@settings(max_examples=scaled(40))
@given(SCHEDULES)
def test_a_drawn_schedule_prints_as_its_code_and_can_be_injected(schedule):
    assert eval(repr(schedule), vars(juneau.testing.network).copy()) == schedule
    assert lookups(*schedule)[-1][0] == [A]


@pytest.mark.parametrize(
    ("is_wrong", "kind"),
    [
        (lambda result, seconds: result == socket.EAI_NONAME, LookupFailure),
        (lambda result, seconds: seconds > 4, LookupDelay),
        (lambda result, seconds: result == [B], LookupChange),
    ],
)
def test_a_schedule_shrinks_to_the_one_fault_that_a_program_notices(is_wrong, kind):
    # One schedule in about 1,000 delays the first lookup that long. The search stops at the first.
    budget = settings(FIXED, max_examples=10_000)
    (fault,) = find(SCHEDULES, lambda schedule: is_wrong(*lookups(*schedule)[0]), settings=budget)
    assert (type(fault), fault.name, fault.at, fault.until) == (kind, "db", 0, 0.1)


def test_without_lookups_the_schedules_are_those_of_the_other_kinds():
    def drawn(**options):
        found = []
        settings(FIXED, max_examples=30)(
            given(fault_schedules(["a", "b"], until=1, **options))(lambda s: found.append(s))
        )()
        return found

    assert drawn() == drawn(kinds=[Partition, Crash, Loss, Delay])


@pytest.mark.parametrize(
    ("call", "words"),
    [
        (lambda net: LookupDelay("db", at=0, ms=-1), "0 or more"),
        (lambda net: LookupFailure(["a", "b"], at=0), "not a name"),
        (lambda net: LookupChange("db", at=0, to=[]), "use LookupFailure"),
        (lambda net: net.inject(Schedule(LookupFailure("bd", at=1))), "neither a host nor a name"),
        (lambda net: net.inject(Schedule(LookupChange("db", at=1, to="c"))), "no host is named 'c'"),
        (lambda net: net.dns_record("db", "a"), "is not a host"),
        (lambda net: fault_schedules(["a", "b"], until=1, kinds=[LookupFailure]), "a name in lookups="),
    ],
)
def test_mistakes_are_named(call, words):
    with cluster() as net, pytest.raises(Misuse, match=words):
        call(net)
