"""How the `TestCase` of a `NetworkMachine` shrinks a failing example."""

import enum
import itertools

import hypothesis
import pytest
from hypothesis import strategies as st
from hypothesis.errors import Flaky
from hypothesis.stateful import Bundle, consumes, multiple, precondition

from juneau.testing.fuzz import NetworkMachine, initialize, invariant, rule
from tests.testing.fuzz.models import smallest_failure
from tests.testing.fuzz.shouting import serve

pytestmark = pytest.mark.slow


class Base(NetworkMachine):
    server = serve


def test_a_long_example_is_shrunk_in_few_runs():
    class Machine(Base):
        calls = 0

        def setup_network(self, network):
            runs.append(None)

        @rule(data=st.lists(st.text(), min_size=3))
        def count(self, data):
            self.calls += 1
            if self.calls == 12:
                found.append(len(runs))
                raise KeyError

        @rule(key=st.integers(0, 99))
        def idle(self, key):
            pass

    runs, found = [], []
    _, steps = smallest_failure(Machine, derandomize=True)
    assert steps == ["count(data=['', '', ''])"] * 12
    assert len(runs) - found[0] < 150


def test_a_value_that_two_rules_share_is_simplified_in_both():
    keys = st.sampled_from("abcdefgh")

    class Machine(Base):
        stored = None

        @rule(key=keys)
        def put(self, key):
            self.stored = key

        @rule(key=keys)
        def get(self, key):
            assert key != self.stored or key < "c"

    assert smallest_failure(Machine, derandomize=True)[1] == ["put(key='c')", "get(key='c')"]


def test_bundles_preconditions_invariants_and_notes_are_kept_and_the_lines_can_be_pasted():
    class Machine(Base):
        boxes = Bundle("boxes")

        @initialize(limit=st.integers(3, 9))
        def begin(self, limit):
            self.is_open, self.lost = False, 0

        @rule()
        def toggle(self):
            self.is_open = not self.is_open

        @precondition(lambda self: self.is_open)
        @rule(target=boxes, items=st.lists(st.integers(), max_size=3))
        def make(self, items):
            hypothesis.assume(len(items) < 3) if hypothesis.currently_in_test_context() else None
            items.append("changed")
            return multiple(items, [])

        @rule(box=consumes(boxes))
        def drop(self, box):
            hypothesis.note(f"dropping {box}") if hypothesis.currently_in_test_context() else None
            self.lost += len(box)

        @invariant()
        def check(self):
            assert not self.lost

    error, _ = smallest_failure(Machine, derandomize=True)
    lines = [note for note in error.__notes__ if "state" in note.partition("(")[0] or " = state." in note]
    assert [line for line in lines if line != "state.check()"] == [
        "state = Machine()",
        "state.begin(limit=3)",
        "state.toggle()",
        "(boxes_0, boxes_1,) = state.make(items=[])",
        "state.drop(box=boxes_0)",
        "state.teardown()",
    ]
    assert "dropping ['changed']" in error.__notes__
    assert "shrunk_example" not in str(error.__notes__)
    names = {"Machine": Machine}
    with pytest.raises(AssertionError):
        exec("\n".join(lines), names)
    names["state"].teardown()


class Command(enum.Enum):
    GET = 1
    PUT = 2


class Key:
    """All keys have the same `repr`, which is no Python code."""

    def __init__(self, number):
        self.number = number

    def __eq__(self, other):
        return self.number == other.number

    def __repr__(self):
        return "<Key>"


def test_members_of_an_enum_and_objects_are_simplified_and_printed_as_code():
    class Machine(Base):
        faults = ()

        @rule(command=st.sampled_from(Command), key=st.builds(Key, st.integers(0, 1_000)))
        def send(self, command, key):
            assert command is Command.GET or key.number < 10

    _, steps = smallest_failure(Machine, derandomize=True)
    assert steps == ["send(command=Command.PUT, key=Key(10))"]


def test_a_filtered_bundle_gives_no_value_that_its_filter_refuses():
    class Machine(Base):
        faults = ()
        numbers = Bundle("numbers")

        @initialize(target=numbers, number=st.integers(0, 9))
        def add(self, number):
            return number

        @rule()
        def idle(self):
            pass

        @rule(number=numbers.filter(lambda number: number >= 5))
        def use(self, number):
            raise KeyError

    _, steps = smallest_failure(Machine, stateful_step_count=3, derandomize=True)
    assert steps[0] == "add(number=5)"


def test_a_value_that_depends_on_the_state_is_not_used_in_another_state():
    class Machine(Base):
        faults = ()
        keys = frozenset()

        @rule(key=st.integers(1, 3))
        def add(self, key):
            self.keys |= {key}

        @rule(key=st.runner().flatmap(lambda self: st.sampled_from([0, *sorted(self.keys)])))
        def use(self, key):
            assert key == 0

    _, steps = smallest_failure(Machine, stateful_step_count=5, derandomize=True)
    assert steps == ["add(key=1)", "use(key=1)"]


def test_shrinking_does_not_slip_to_another_failure():
    class Machine(Base):
        is_ready = False

        @rule()
        def prepare(self):
            self.is_ready = True

        @rule()
        def use(self):
            if self.is_ready:
                found.append(None)
                pytest.fail("the bug")
            assert not found

    found = []
    with pytest.raises(pytest.fail.Exception, match=r"(?s)the bug.*state\.prepare\(\)\nstate\.use\(\)\n"):
        smallest_failure(Machine, derandomize=True)


def test_a_failure_that_cannot_be_repeated_is_still_reported():
    class Machine(Base):
        @rule()
        def count(self):
            assert next(calls) != 3

    calls = itertools.count()
    assert isinstance(smallest_failure(Machine)[0], Flaky)
