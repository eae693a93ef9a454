"""Draws the faults between the rules of a `NetworkMachine`.

If each fault were a rule of its own, Hypothesis would turn off all of the user's rules in many examples, and
a fault would rarely come directly before the rule that it can break. So the faults are drawn after each step,
before Hypothesis runs the invariants and checks the preconditions, which a pause or a reset may change. They
are printed as calls of the machine's methods, so a shrunk example can be pasted into a test.
"""

from __future__ import annotations

import functools
from random import Random
from typing import Any, Final, NamedTuple

import hypothesis
from hypothesis import stateful
from hypothesis import strategies as st
from hypothesis.control import current_build_context

from juneau.testing.fuzz.async_rules import shrinking
from juneau.testing.fuzz.async_rules.shrinking import users_steps
from juneau.testing.fuzz.target import MTU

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
CUTS: Final = {
    "reset": "reset_upstream_answer",
    "early_fin": "end_upstream_answer",
}
"""The machine's method for each fault that ends an upstream server's answer."""
HOLD_METHOD: Final = "delay_upstream_answer"
NAMES: Final = tuple(METHODS | CUTS)
IDLE_RULE: Final = "_idle_rule"
"""The class attribute in which Hypothesis finds the rule that runs when none of the user's rules can."""

_MOST_NESTED_STEPS: Final = 30
"""Hypothesis discards an example whose draws are nested 100 deep, and the user's strategies need room too."""
_DIRECTIONS: Final = st.sampled_from(["request", "reply"])
_OF_BOTH_SIDES: Final = "split", "loss", "delay", "outage"
"""The faults whose methods take the argument `upstream`."""
_PLACE: Final = {
    "packet": st.one_of([st.integers(0, last) for last in (0, 1, 3, 255)]),
    "after_bytes": st.just(-1) | st.integers(0, MTU),
}
"""Where an upstream answer is cut or held up. Most answers have one or two packets, and end with their body.
"""
_SHORT_RULE: Final = 60
"""The number of iterations within which most rules end."""
_ITERATIONS: Final = st.one_of(
    st.integers(1, 12), st.integers(1, _SHORT_RULE), st.integers(0, 2**32).map(Random)
)
"""An iteration, or a generator for `_any_iteration`."""


class _Fault(NamedTuple):
    name: str
    method: str
    strategies: dict[str, st.SearchStrategy[Any]]
    """A strategy for each argument of the method."""


class FaultDrawer:
    """Draws the faults of one example."""

    def __init__(self, machine: Any, faults: frozenset[str]) -> None:
        self._machine = machine
        self._faults = faults
        kind: Any = type(machine)
        self._rules = users_steps(kind, "rule")
        self._initializers_left = len(users_steps(kind, "initialize"))
        self._turned_off: set[str] | None = None
        self._could_run_a_rule = False
        self._steps = 0
        _set_idle_rule(kind)

    def on_initialized(self) -> None:
        self._initializers_left -= 1

    def draw_faults(self) -> None:
        """Draw the faults for the next rule, and call the machine's method of each."""
        __tracebackhide__ = True
        if self._initializers_left > 0:
            return
        if self._turned_off is None:
            # Some bugs need a connection that lasts, so each example turns off about half of the faults.
            self._turned_off = {name for name in NAMES if name in self._faults and _draw(st.booleans())}
            self._could_run_a_rule = self._can_run_a_rule()

        self._steps += 1
        if self._steps <= _MOST_NESTED_STEPS:
            _nest_later_steps()
        kind: Any = type(self._machine)
        has_upstream = bool(self._machine._example.faults.upstream_hosts())
        drawn = _draw(_strategy_of(kind, self._faults, has_upstream))
        faults = [(fault, arguments) for fault, arguments in drawn if fault.name not in self._turned_off]

        # A cache downloads only in the first rules of an example, and only some of these have two calls for
        # one file. So in all examples, every second rule has an answer that is held up.
        if has_upstream and "delay" in self._faults and _draw(st.booleans()):
            faults.append(_draw(_with_arguments(_Fault("delay", HOLD_METHOD, _PLACE))))

        for fault, arguments in faults:
            strategies = dict(fault.strategies)
            if fault.name in INTERRUPTIONS:
                if isinstance(arguments["iteration"], Random):
                    arguments = arguments | {"iteration": self._any_iteration(arguments)}
                strategies["iteration"] = st.integers(1, arguments["iteration"])
            step = shrinking.record_fault(fault.method, arguments, strategies)
            hypothesis.note(step.as_call({}))
            getattr(self._machine, step.name)(**arguments)

    def _any_iteration(self, arguments: dict[str, Any]) -> int:
        """Return an iteration of the longest rule so far, or sometimes any number, because the next rule may
        be longer. A strategy with such a bound would be flaky if a real server's timing varies.

        For a single call of `together`, return a wake-up, and most often the first.
        """
        random: Random = arguments["iteration"]
        interruptions = self._machine._example.faults.interruptions
        if arguments.get("call") is not None and interruptions.has_run_together:
            return 1 + 2 * int(
                random.paretovariate(1)
            )  # the call starts, and then waits and is woken in turn
        if random.random() < 0.75:
            return random.randint(1, interruptions.most_iterations)
        return int(_SHORT_RULE * random.paretovariate(0.5))

    def has_finished(self) -> bool:
        """Return whether the model has reached a state in which none of its rules can run. If it has begun
        in such a state, it tests nothing, and Hypothesis must report that.
        """
        return self._could_run_a_rule and not self._can_run_a_rule()

    def _can_run_a_rule(self) -> bool:
        machine = self._machine
        return any(
            all(machine.bundle(bundle.name) for bundle in rule.bundles)
            and all(precondition(machine) for precondition in rule.preconditions)
            for rule in self._rules
        )


def _draw(strategy: st.SearchStrategy[Any]) -> Any:
    return current_build_context().data.draw(strategy)


def _nest_later_steps() -> None:
    """Make the later steps of the example a part of the current step, for the models that `shrinking` leaves
    to Hypothesis' shrinker.

    That shrinker often keeps a needless step. But it also replaces a step by one that is nested in it, which
    deletes any number of values. Hypothesis ends one span after each step, so an additional span keeps that
    of the step open.
    """
    data = current_build_context().data
    if hasattr(data, "start_span"):  # it is private, and examples only shrink less well without it
        data.start_span(label=0)


def _arguments_of(kind: Any, fault: str) -> dict[str, st.SearchStrategy[Any]]:
    """Return a strategy for each argument of the fault's method."""
    if fault == "stall":  # a model without this fault may use the name `stalls_s` for something else
        return {"iteration": _ITERATIONS, "seconds": st.sampled_from(kind.stalls_s)}
    arguments: dict[str, dict[str, st.SearchStrategy[Any]]] = {
        # Half of the sizes are small, because a piece of most other sizes holds a whole short message.
        "split": {"size": st.integers(1, 4) | st.integers(1, 64)},
        "loss": {"direction": _DIRECTIONS},
        "delay": {"ms": st.sampled_from([1, 10, 100])},
        "pause": {"seconds": st.sampled_from(kind.pauses_s)},
        "reset": {"after_packets": st.integers(0, 12)},
        "outage": {"direction": _DIRECTIONS},
        "cancel": {"iteration": _ITERATIONS, "call": st.none() | st.integers(0, 11)},
    }
    return arguments[fault]


def _forms_of(kind: Any, name: str, has_upstream: bool) -> list[_Fault]:
    """Return the ways in which the fault `name` can occur: towards the clients, and upstream."""
    forms = []
    if name in METHODS:
        forms.append(_Fault(name, METHODS[name], _arguments_of(kind, name)))
    if has_upstream and name in _OF_BOTH_SIDES:
        forms.append(_Fault(name, METHODS[name], _arguments_of(kind, name) | {"upstream": st.just(True)}))
    if has_upstream and name in CUTS:
        forms.append(_Fault(name, CUTS[name], _PLACE))
    return forms


@functools.cache
def _strategy_of(
    kind: Any, faults: frozenset[str], has_upstream: bool
) -> st.SearchStrategy[list[tuple[_Fault, dict[str, Any]]]]:
    """Return a strategy for the faults of one rule, each with the arguments of its method."""
    # An interruption must hit one of many iterations, so it is drawn twice as often as another fault.
    names = [name for name in (*NAMES, *INTERRUPTIONS) if name in faults]
    calls = [_with_arguments(fault) for name in names for fault in _forms_of(kind, name, has_upstream)]
    if not calls:
        return st.just([])
    return st.lists(st.sampled_from(range(len(calls))).flatmap(calls.__getitem__), max_size=3)


def _with_arguments(fault: _Fault) -> st.SearchStrategy[tuple[_Fault, dict[str, Any]]]:
    return st.tuples(st.just(fault), st.fixed_dictionaries(fault.strategies))


@functools.cache
def _set_idle_rule(kind: Any) -> None:
    """Hypothesis fails if no rule can run, but a fault may lead to such a state, as when a session expires in
    a pause. So give the class a rule that does nothing if it needs one, or else hide that of its bases.
    """

    @stateful.precondition(lambda machine: machine._fault_drawer.has_finished())
    @stateful.rule(seconds=st.just(0))
    def let_time_pass(machine: Any, seconds: float) -> None:
        """Do nothing. Hypothesis prints this as a call of the machine's method."""

    may_finish = all(rule.preconditions or rule.bundles for rule in users_steps(kind, "rule"))
    setattr(kind, IDLE_RULE, let_time_pass if may_finish else None)
