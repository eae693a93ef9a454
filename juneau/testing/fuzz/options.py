"""Checks the options that `fuzz` and the state machines share."""

from __future__ import annotations

import functools
import hashlib
import inspect
import os
from collections.abc import Collection, Mapping
from typing import Any, Final

from juneau.testing.fuzz.checks import CHECKS
from juneau.testing.fuzz.ids import Accepted
from juneau.testing.fuzz.report import OWN_CHECK
from juneau.testing.fuzz.target import FuzzError
from juneau.testing.network.patching.shims import THIS_THREAD

_NAMING: Final = "tcp", "udp", "client", "calls", "session"
_STEPS: Final = (
    "hypothesis_stateful_rule",
    "hypothesis_stateful_initialize_rule",
    "hypothesis_stateful_invariant",
)
"""The private attributes with which Hypothesis' decorators mark a method."""
_PRECONDITIONS: Final = "hypothesis_stateful_preconditions"


def check_outside_network() -> None:
    if THIS_THREAD.simulation is not None:
        raise FuzzError("fuzz: it makes its own networks (call it outside of one, without juneau_host)")


def check_call_runs(role: str, function: object, *, is_awaited: bool = False) -> None:
    """Raise FuzzError if calling `function` would not run its body, so that a test would pass without it.

    That is so for a generator, and for an async function unless the fuzzer awaits it (`is_awaited`). `role`
    is the name of the option, for the message.
    """
    if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
        raise FuzzError(f"{role}: a generator would never run (remove its `yield`)")
    if inspect.iscoroutinefunction(function) and not is_awaited:
        raise FuzzError(f"{role}: it is called outside the event loop, so it cannot be async")


def faults_of(machine: Any, known: Collection[str]) -> Collection[str]:
    """Return the names in the attribute `faults` of a machine's class. Raise FuzzError for an unknown one."""
    names = {machine.faults} if isinstance(machine.faults, str) else set(machine.faults)
    unknown = names - set(known)
    if unknown:
        raise FuzzError(
            f"{machine.__name__}: no fault is named {min(unknown)!r} (faults: {', '.join(known)})"
        )
    return names


@functools.cache
def steps_of(machine: type) -> dict[str, Any]:
    """Return Hypothesis' record of each rule and invariant of a machine's class, by the method's name.

    A record has the `function` that Hypothesis calls, and its `preconditions`. That function lacks all
    decorators above `rule`, so the method itself does not show what will run.
    """
    methods = inspect.getmembers(machine, inspect.isfunction)
    return {name: vars(method)[key] for name, method in methods for key in _STEPS if key in vars(method)}


@functools.cache
def check_steps_run(machine: type) -> None:
    """Raise FuzzError for an async rule or invariant. Hypothesis would never await it, and the test would
    pass.
    """
    for name, step in steps_of(machine).items():
        # `precondition` only passes the call on. A decorator of the user's own may run an async function.
        called = inspect.unwrap(step.function, stop=lambda each: not _is_from_precondition(each))
        if inspect.iscoroutinefunction(called):
            raise FuzzError(
                f"{machine.__name__}.{name}: a ServerMachine cannot await it (remove `async`, or derive the"
                " class from NetworkMachine, whose rules may be async)"
            )


def _is_from_precondition(wrapper: Any) -> bool:
    """Return whether `precondition` has made `wrapper`. Another decorator only copies the attribute."""
    return getattr(wrapper, _PRECONDITIONS, None) is not getattr(wrapper.__wrapped__, _PRECONDITIONS, None)


def checks_to_skip(given: Collection[str]) -> set[str]:
    names = {given} if isinstance(given, str) else set(given)
    unknown = names - set(CHECKS)
    if unknown:
        raise FuzzError(f"skip {min(unknown)}: no such check (checks: {', '.join(CHECKS)})")
    return names


def subject_of(server: object, options: Mapping[str, Any]) -> str:
    """Return a name for what is fuzzed, such as "app:main tcp=80 client=tests:talk". It tells the fuzzings of
    one CI job apart, and lasts over commits.
    """
    parts = [_name_of(server)]
    parts += [f"{key}={_name_of(options[key])}" for key in _NAMING if options.get(key) is not None]
    return " ".join(parts)


def _name_of(value: object) -> str:
    if isinstance(value, str) and os.path.isabs(value):
        return os.path.relpath(value)
    if isinstance(value, str | int):
        return str(value)
    if isinstance(value, bytes | list | tuple):
        return hashlib.sha256(repr(value).encode()).hexdigest()[:8]
    named: Any = value if hasattr(value, "__qualname__") else type(value)
    return f"{named.__module__}:{named.__qualname__}"


def accepted_in(path: str | os.PathLike[str] | None) -> Accepted:
    try:
        return Accepted(path, (*CHECKS, OWN_CHECK))
    except ValueError as error:
        raise FuzzError(str(error)) from None
