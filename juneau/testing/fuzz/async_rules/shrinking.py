"""Shrinks a failing example of a `NetworkMachine` by running its recorded steps again.

Hypothesis' shrinker deletes at most five drawn values in a row, and a step with its faults has more. So it
needs thousands of runs, each with a new server. This module first drops whole steps, and then asks Hypothesis
for a simpler value of each argument that is left.

A recorded argument is valid in a shorter example only if its strategy does not depend on the machine's state.
So a model that uses `st.data()`, `st.runner()` or a derived bundle is left to Hypothesis' shrinker. A plain
bundle works, because the record names the step that has made each value.
"""

from __future__ import annotations

import contextlib
import copy
import time
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from contextvars import ContextVar
from dataclasses import dataclass, field, replace
from random import Random
from typing import Any, Final, NamedTuple

import hypothesis
from hypothesis import HealthCheck, Phase, stateful
from hypothesis import strategies as st
from hypothesis.control import current_build_context
from hypothesis.errors import HypothesisException, NoSuchExample
from hypothesis.vendor.pretty import RepresentationPrinter

from juneau.testing.fuzz.async_rules.reports import Interrupted, identity_of
from juneau.testing.fuzz.options import steps_of

_MOST_S: Final = 120.0
"""The real seconds after which shrinking ends with the smallest example so far."""
_VALUES: Final = 30
"""The number of other values that are tried for an argument, until one of them fails too."""


class _Made(NamedTuple):
    """Stands for a value of a bundle."""

    bundle: str
    step: int
    """The number of the step that has returned the value."""
    position: int
    """The value's index among those that the step has returned."""


class _Drawn(NamedTuple):
    """A value of a strategy. Two are the same if both fields are equal, because `0 == False`, and because
    different objects may be printed alike.
    """

    code: str
    value: Any


def _keep(value: Any) -> _Drawn:
    """Copy and print a value. Call this in the example that has drawn it, because only there does Hypothesis
    know the call that has built an object.
    """
    printer = RepresentationPrinter(context=current_build_context())
    printer.pretty(value)
    return _Drawn(printer.getvalue(), copy.deepcopy(value))  # the rule may change it


@dataclass(frozen=True)
class Step:
    """A call of a rule, of an `initialize` method, or of a fault's method."""

    name: str
    arguments: Mapping[str, _Drawn | _Made]
    strategies: Mapping[str, Any]
    rule: Any = None
    """Hypothesis' record of the method, or None for a fault."""
    number: int = 0

    @property
    def is_initializer(self) -> bool:
        return self.rule is not None and self.rule.function.runs_on_host == "initialize"

    def as_call(self, variables: Mapping[_Made, str]) -> str:
        shown = [
            f"{key}={variables[each] if isinstance(each, _Made) else each.code}"
            for key, each in sorted(self.arguments.items())
            if not (self.rule is None and isinstance(each, _Drawn) and each.value is None)
        ]
        return f"state.{self.name}({', '.join(shown)})"

    def values(self, in_bundles: Mapping[_Made, Any]) -> dict[str, Any]:
        """Return the keyword arguments for a call."""
        return {
            key: in_bundles[each] if isinstance(each, _Made) else copy.deepcopy(each.value)
            for key, each in self.arguments.items()
        }


@dataclass
class _Recording:
    steps: list[Step] = field(default_factory=list)
    values: dict[_Made, Any] = field(default_factory=dict)
    """What the bundles hold."""


_RECORDING: Final = ContextVar[_Recording | None]("recording", default=None)


def users_steps(kind: type, role: str) -> list[Any]:
    """Return Hypothesis' records of the methods that have our decorator named `role`."""
    return [step for step in steps_of(kind).values() if getattr(step.function, "runs_on_host", "") == role]


# Recording


def begin_example() -> None:
    if (recording := _RECORDING.get()) is not None:
        recording.steps.clear()
        recording.values.clear()


def record_fault(name: str, arguments: Mapping[str, Any], strategies: Mapping[str, Any]) -> Step:
    step = Step(name, {key: _keep(value) for key, value in arguments.items()}, strategies)
    if (recording := _RECORDING.get()) is not None:
        recording.steps.append(step)
    return step


def run_recorded(kind: type, method: Any, arguments: Mapping[str, Any], run: Callable[[], Any]) -> Any:
    """Return the result of `run`, which is a call of the rule or `initialize` method `method`."""
    __tracebackhide__ = True
    recording = _RECORDING.get()
    if recording is None:
        return run()

    rule = next(each for each in steps_of(kind).values() if getattr(each.function, "on_host", None) is method)
    recorded: dict[str, _Drawn | _Made] = {}
    for key, value in arguments.items():
        strategy = rule.arguments[key]
        if isinstance(strategy, stateful.Bundle):
            held = reversed(recording.values.items())
            made = next(made for made, each in held if each is value and made.bundle == strategy.name)
            recorded[key] = made
            if _consumes(strategy):
                del recording.values[made]
        else:
            recorded[key] = _keep(value)
    step = Step(method.__name__, recorded, rule.arguments, rule, len(recording.steps))
    recording.steps.append(step)

    result = run()
    recording.values |= _values_made(step, result)
    return result


def _consumes(bundle: Any) -> bool:
    # Early versions of Hypothesis have a subclass in place of the attribute.
    return bool(getattr(bundle, "consume", type(bundle) is not stateful.Bundle))


def _values_made(step: Step, result: Any) -> dict[_Made, Any]:
    values = result.values if isinstance(result, stateful.MultipleResults) else [result]
    return {
        _Made(bundle, step.number, position): value
        for bundle in step.rule.targets
        for position, value in enumerate(values)
    }


# Running a test


def run_test(kind: Any, settings: hypothesis.settings) -> None:
    """Do what `run_state_machine_as_test` does, but shrink a failing example faster."""
    __tracebackhide__ = True
    if Phase.shrink not in settings.phases or not _can_replay(kind):
        stateful.run_state_machine_as_test(kind, settings=settings)
        return

    phases = set(settings.phases) - {Phase.shrink, Phase.explain}
    recording = _Recording()  # Hypothesis runs the failing example last
    token = _RECORDING.set(recording)
    try:
        failure = _error_of(
            lambda: stateful.run_state_machine_as_test(
                kind, settings=hypothesis.settings(settings, phases=phases)
            )
        )
    finally:
        _RECORDING.reset(token)
    if failure is not None:
        raise _Shrinker(kind, recording.steps, failure).smallest_failure()


def _can_replay(kind: type) -> bool:
    rules = *users_steps(kind, "rule"), *users_steps(kind, "initialize")
    return all(_is_independent(strategy) for rule in rules for strategy in rule.arguments.values())


def _is_independent(strategy: Any) -> bool:
    """Return whether the values of `strategy` can be copied, and are valid in each state of the machine."""
    if isinstance(strategy, stateful.Bundle):
        return _is_plain_bundle(strategy)

    def is_bound_to_example(value: Any) -> bool:
        return isinstance(value, st.DataObject) or callable(value) or [copy.deepcopy(value)] != [value]

    try:
        hypothesis.find(strategy, is_bound_to_example, settings=_settings(Phase.generate), random=Random(0))
    except NoSuchExample:
        return True
    except Exception:  # noqa: BLE001 (the strategy asks for the machine, or a value cannot be copied)
        return False
    return False


def _is_plain_bundle(bundle: Any) -> bool:
    """Return whether the bundle is known to have neither a `filter` nor a `map`."""
    if not isinstance(bundle.filter(bool), stateful.Bundle):  # as in early versions of Hypothesis
        return True
    return getattr(bundle, "_transformations", None) == ()


def _settings(*phases: Phase) -> hypothesis.settings:
    return hypothesis.settings(
        max_examples=_VALUES,
        phases=phases,
        database=None,
        deadline=None,
        derandomize=False,
        print_blob=False,
        suppress_health_check=list(HealthCheck),
    )


def _error_of(function: Callable[[], object]) -> BaseException | None:
    __tracebackhide__ = True
    try:
        function()
    except (KeyboardInterrupt, Interrupted):
        raise
    except BaseException as error:  # noqa: BLE001 (`pytest.fail` raises no Exception)
        return error
    return None


def _as_example(function: Callable[[], object]) -> None:
    """Call `function` in a test of Hypothesis, which a rule needs for `assume` and `note`."""
    __tracebackhide__ = True

    @_settings(Phase.generate)
    @hypothesis.given(st.none())
    def shrunk_example(_: None) -> None:
        __tracebackhide__ = True
        function()

    shrunk_example()


# Replaying and shrinking


def _replay(kind: type, steps: Sequence[Step], begun: list[Step]) -> None:
    """Run `steps` and the invariants as Hypothesis does, and append each step to `begun` when it begins.

    Skip a step if its precondition is false, or if it needs a value that no step has made.
    """
    __tracebackhide__ = True
    values: dict[_Made, Any] = {}
    variables: dict[_Made, str] = {}
    initializers_left = len(users_steps(kind, "initialize"))
    has_changed = True

    def check_invariants() -> None:
        __tracebackhide__ = True
        for each in users_steps(kind, "invariant"):
            if (each.check_during_init or not initializers_left) and _is_allowed(each, machine):
                hypothesis.note(f"state.{each.function.__name__}()")
                each.function(machine)

    hypothesis.note(f"state = {kind.__name__}()")
    machine = kind()
    try:
        for step in steps:
            if step.rule is None:
                has_changed = True
                begun.append(step)
                hypothesis.note(step.as_call(variables))
                getattr(machine, step.name)(**step.values(values))
                continue

            if has_changed:
                check_invariants()
            needed = [each for each in step.arguments.values() if isinstance(each, _Made)]
            has_changed = all(each in values for each in needed) and _is_allowed(step.rule, machine)
            if has_changed:
                begun.append(step)
                _replay_rule(machine, step, values, variables)
                initializers_left -= step.is_initializer
        if has_changed:
            check_invariants()
    finally:
        hypothesis.note("state.teardown()")
        machine.teardown()


def _is_allowed(rule: Any, machine: Any) -> bool:
    return all(precondition(machine) for precondition in rule.preconditions)


def _replay_rule(machine: Any, step: Step, values: dict[_Made, Any], variables: dict[_Made, str]) -> None:
    """Run a rule. Add its results to `values`, and their names in the printed example to `variables`."""
    __tracebackhide__ = True
    line = step.as_call(variables)
    try:
        result = step.rule.function(machine, **step.values(values))
        made = _values_made(step, result)
        values |= made

        counts = Counter(each.bundle for each in variables)
        names: dict[str, list[str]] = {}
        for each in made:
            variables[each] = f"{each.bundle}_{counts[each.bundle] + each.position}"
            names.setdefault(each.bundle, []).append(variables[each])
        is_tuple = isinstance(result, stateful.MultipleResults)
        line = (
            "".join(f"({', '.join(each)},) = " if is_tuple else f"{each[0]} = " for each in names.values())
            + line
        )
    finally:
        hypothesis.note(line)


class _Shrinker:
    def __init__(self, kind: type, steps: list[Step], failure: BaseException) -> None:
        self._kind = kind
        self._steps = steps
        """The smallest example so far."""
        self._failure = failure
        self._identity = identity_of(failure)
        self._deadline = time.monotonic() + _MOST_S

    def smallest_failure(self) -> BaseException:
        """Return the error of the smallest example, with its steps as notes. If the example does not fail in
        the same way again, return the original error.
        """
        __tracebackhide__ = True
        if not self._steps or isinstance(self._failure, HypothesisException) or not self._adopt(self._steps):
            return self._failure

        self._drop_steps()
        self._simplify_arguments()
        while self._drop_steps():
            self._simplify_arguments()

        error = _error_of(lambda: _as_example(lambda: _replay(self._kind, self._steps, [])))
        if error is None or identity_of(error) != self._identity:
            return self._failure
        # Hypothesis' heading would name our own test function.
        notes = getattr(error, "__notes__", [])
        error.__notes__ = [
            note.partition(": ")[0] + ":" if "shrunk_example(" in note else note for note in notes
        ]
        error.__notes__ += [
            note for note in getattr(self._failure, "__notes__", ()) if "@reproduce_failure" in note
        ]
        return error

    def _steps_until_failure(self, steps: Sequence[Step]) -> list[Step] | None:
        """Return those of `steps` that have run, if they fail as the original example does."""
        if time.monotonic() > self._deadline:
            return None
        begun: list[Step] = []
        errors: list[BaseException | None] = []
        _as_example(lambda: errors.append(_error_of(lambda: _replay(self._kind, steps, begun))))
        error = errors.pop()
        return begun if error is not None and identity_of(error) == self._identity else None

    def _adopt(self, steps: Sequence[Step]) -> bool:
        failing = self._steps_until_failure(steps)
        if failing is not None:
            self._steps = failing
        return failing is not None

    def _drop_steps(self) -> bool:
        """Drop ever shorter runs of steps, until no single step can go. Return whether any has gone."""
        first = sum(step.is_initializer for step in self._steps)
        at_start = len(self._steps)
        size = max(1, (at_start - first) // 2)
        while True:
            before = len(self._steps)
            at = first
            while at < len(self._steps):
                if not self._adopt(self._steps[:at] + self._steps[at + size :]):
                    at += size
            if size == 1 and len(self._steps) == before:
                return before < at_start
            # With 2, a rule goes together with the step that undoes it.
            size = 2 if size == 3 else max(1, min(size, len(self._steps) - first) // 2)

    def _simplify_arguments(self) -> None:
        """Simplify the equal values of one strategy together, such as a key that two rules share, and then
        each value alone.
        """
        # Values need not be hashable, so they are looked up in a list.
        distinct: list[tuple[int, _Drawn]] = []
        groups: dict[int, list[tuple[int, str]]] = {}
        for index, step in enumerate(self._steps):
            for key, argument in step.arguments.items():
                if isinstance(argument, _Drawn):
                    of_strategy = id(step.strategies[key]), argument
                    if of_strategy not in distinct:
                        distinct.append(of_strategy)
                    groups.setdefault(distinct.index(of_strategy), []).append((index, key))

        steps = self._steps
        for places in groups.values():
            steps = self._simplified(steps, places)
            for place in places if len(places) > 1 else ():
                steps = self._simplified(steps, [place])
        self._adopt(steps)

    def _simplified(self, steps: list[Step], places: list[tuple[int, str]]) -> list[Step]:
        """Return `steps` with the simplest value at `places` that still fails. A place is the index of a step
        and the name of an argument.
        """
        first_index, first_key = places[0]
        failing = [steps[first_index].arguments[first_key]]
        passing: list[_Drawn] = []
        simplest = steps

        def with_value(value: _Drawn) -> list[Step]:
            changed = list(steps)
            for index, key in places:
                changed[index] = replace(changed[index], arguments={**changed[index].arguments, key: value})
            return changed

        def still_fails(value: Any) -> bool:
            nonlocal simplest
            drawn = _keep(value)
            if drawn in passing:
                return False
            if drawn not in failing:
                if self._steps_until_failure(with_value(drawn)) is None:
                    passing.append(drawn)
                    return False
                failing.append(drawn)
            simplest = with_value(drawn)  # Hypothesis tries the simplest failing value last
            return True

        with contextlib.suppress(HypothesisException):  # it has found no value
            strategy = steps[first_index].strategies[first_key]
            settings = _settings(Phase.generate, Phase.shrink)
            hypothesis.find(strategy, still_fails, settings=settings, random=Random(0))
            return simplest
        return steps
