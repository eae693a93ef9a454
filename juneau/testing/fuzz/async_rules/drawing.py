"""Draws the faults for each rule of a `NetworkMachine`.

If each fault were a rule of its own, Hypothesis would turn off all of the user's rules in many examples, and
a fault would rarely come directly before the rule that it can break. So the faults are drawn when Hypothesis
calls a user's rule. They are printed as calls of the machine's methods, so a shrunk example can be pasted
into a test.
"""

from __future__ import annotations

import functools
from typing import Any, Final, TypeAlias

import hypothesis
from hypothesis import stateful
from hypothesis import strategies as st
from hypothesis.control import current_build_context

from juneau.testing.fuzz.options import steps_of

NETWORK_FAULTS: Final = {
    "split": "split_segments",
    "loss": "lose_packets",
    "delay": "delay_packets",
    "pause": "let_time_pass",
    "reset": "reset_connections",
    "outage": "begin_outage",
}
"""The machine's method for each fault of the network."""
INTERRUPTIONS: Final = {"stall": "stall_loop", "cancel": "cancel_rule"}
"""The machine's method for each fault that occurs at an iteration of the event loop."""
METHODS: Final = NETWORK_FAULTS | INTERRUPTIONS
BUILT_IN_RULE: Final = "_rule_of_fault_"
"""The prefix of the class attributes in which Hypothesis finds the built-in rules."""

_DIRECTIONS: Final = st.sampled_from(["request", "reply"])
# Half of the numbers are small, because most rules end after a few iterations.
_ITERATIONS: Final = st.integers(1, 12) | st.integers(1, 60)
_RUNNER: Final = st.runner(default=None)
_MOST_NESTED_STEPS: Final = 30
"""Hypothesis discards an example whose draws are nested 100 deep, and the user's strategies need room too."""

_Fault: TypeAlias = tuple[str, dict[str, Any]]
"""The name of a fault, and the arguments of its method."""


class FaultDrawer:
    """Draws the faults of one example."""

    def __init__(self, machine: Any, faults: frozenset[str]) -> None:
        self._machine = machine
        kind: Any = type(machine)
        self._strategy = _strategy_of(kind, faults)
        self._rules_run = 0
        self._has_run_a_built_in_rule = False

        # Some bugs need a connection that lasts, so each example turns off about half of the faults.
        self._turned_off: set[str] = set()
        if hypothesis.currently_in_test_context():
            self._turned_off = {name for name in METHODS if name in faults and _draw(st.booleans())}

    def plan_faults(self, *, is_async: bool) -> None:
        """Draw the faults for the rule that is about to run, and call the machine's method of each."""
        __tracebackhide__ = True
        # A test that calls the rules itself gets only the faults that it asks for.
        if not hypothesis.currently_in_test_context() or _draw(_RUNNER) is not self._machine:
            return

        self._rules_run += 1
        if self._rules_run <= _MOST_NESTED_STEPS:
            _nest_later_steps()
        for name, arguments in _draw(self._strategy):
            if name in self._turned_off or (name == "cancel" and not is_async):
                continue
            shown = ", ".join(f"{key}={value!r}" for key, value in sorted(arguments.items()))
            hypothesis.note(f"state.{METHODS[name]}({shown})")
            getattr(self._machine, METHODS[name])(**arguments)

    def allows_built_in_rule(self) -> bool:
        """Return whether a built-in rule may run now. Only one may come before the user's first rule, so that
        Hypothesis discards an example in which it has turned off all of the user's rules.
        """
        if self._rules_run or not self._has_run_a_built_in_rule:
            return True
        return not any(_can_run(rule, self._machine) for rule in _users_steps(type(self._machine), "rule"))

    def on_built_in_rule(self) -> None:
        self._has_run_a_built_in_rule = True


def _draw(strategy: st.SearchStrategy[Any]) -> Any:
    return current_build_context().data.draw(strategy)


def _nest_later_steps() -> None:
    """Make the later steps of the example a part of the current step, as Hypothesis' shrinker sees them.

    The shrinker deletes at most five drawn values in a row, so it often keeps a needless step that has drawn
    arguments and faults. But it also replaces a step by one that is nested in it, which deletes any number of
    values. Hypothesis ends one span after each step, so an additional span keeps that of the step open.
    """
    data = current_build_context().data
    if hasattr(data, "start_span"):  # it is private, and examples only shrink less well without it
        data.start_span(label=0)


def _users_steps(kind: type, role: str) -> list[Any]:
    """Return Hypothesis' records of the methods that have our decorator named `role`."""
    return [step for step in steps_of(kind).values() if getattr(step.function, "runs_on_host", "") == role]


def _can_run(rule: Any, machine: Any) -> bool:
    has_values = all(machine.bundle(bundle.name) for bundle in rule.bundles)
    return has_values and all(precondition(machine) for precondition in rule.preconditions)


@functools.cache
def _strategy_of(kind: Any, faults: frozenset[str]) -> st.SearchStrategy[list[_Fault]]:
    """Return a strategy for the faults of one rule. Also give the class the built-in rules that it needs."""
    arguments: dict[str, dict[str, st.SearchStrategy[Any]]] = {
        # Half of the sizes are small, because a piece of most other sizes holds a whole short message.
        "split": {"size": st.integers(1, 4) | st.integers(1, 64)},
        "loss": {"direction": _DIRECTIONS},
        "delay": {"ms": st.sampled_from([1, 10, 100])},
        "pause": {"seconds": st.sampled_from(kind.pauses_s)},
        "reset": {"after_packets": st.integers(0, 12)},
        "outage": {"direction": _DIRECTIONS},
        "cancel": {"iteration": _ITERATIONS},
    }
    if "stall" in faults:
        arguments["stall"] = {"iteration": _ITERATIONS, "seconds": st.sampled_from(kind.stalls_s)}
    drawn = {name: arguments[name] for name in faults}

    # A pause and an immediate reset change the model's state before the rule runs, but after Hypothesis has
    # checked its preconditions, chosen its values from bundles, and run the invariants. If the model has any
    # of those, these two faults must be rules of their own.
    rules = _users_steps(kind, "rule")
    conditional = [rule for rule in rules if rule.preconditions or rule.bundles]
    built_in = {}
    if conditional or _users_steps(kind, "invariant"):
        if "pause" in faults:
            built_in["pause"] = drawn.pop("pause")
        if "reset" in faults:
            built_in["reset"] = {"after_packets": st.just(0)}
            drawn["reset"] = {"after_packets": st.integers(1, 12)}

    # Hypothesis fails if no rule can run. A model with faults may reach such a state, and then only waits.
    if faults and not built_in and len(conditional) == len(rules):
        built_in["pause"] = {"seconds": st.just(0)}
    _set_built_in_rules(kind, built_in)

    return _lists_of(drawn)


def _lists_of(arguments: dict[str, dict[str, Any]]) -> st.SearchStrategy[list[_Fault]]:
    """Return a strategy for the faults of one rule, out of those in `arguments`."""
    # An interruption must hit one of many iterations, so it is drawn twice as often as another fault.
    names = [name for name in (*METHODS, *INTERRUPTIONS) if name in arguments]
    if not names:
        return st.just([])

    faults = {name: st.tuples(st.just(name), st.fixed_dictionaries(arguments[name])) for name in names}
    return st.lists(st.sampled_from(names).flatmap(faults.__getitem__), max_size=3)


def _set_built_in_rules(kind: type, arguments: dict[str, dict[str, Any]]) -> None:
    """Give a machine's class a rule for each fault in `arguments`, and hide those of its base classes.

    A precondition would be the usual way to turn a rule off. But a rule that is always off makes Hypothesis
    leave needless steps in the examples that it shrinks.
    """
    for fault, name in NETWORK_FAULTS.items():
        built_in = _built_in_rule(getattr(kind, name), arguments[fault]) if fault in arguments else None
        setattr(kind, BUILT_IN_RULE + fault, built_in)


def _built_in_rule(method: Any, arguments: dict[str, Any]) -> Any:
    @functools.wraps(method)
    def run(machine: Any, /, *args: Any, **kwargs: Any) -> Any:
        __tracebackhide__ = True
        machine._fault_drawer.on_built_in_rule()
        return method(machine, *args, **kwargs)

    def is_allowed(machine: Any) -> bool:
        return bool(machine._fault_drawer.allows_built_in_rule())

    as_rule: Any = stateful.rule(**arguments)
    return stateful.precondition(is_allowed)(as_rule(run))
