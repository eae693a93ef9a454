"""Makes new instances of what a test has passed as a service: for each node, and for each of its starts."""

from __future__ import annotations

import copy
import inspect
from collections.abc import Callable
from contextvars import copy_context
from enum import Enum
from functools import partial, wraps
from types import FunctionType
from typing import Any

from juneau.netstack.types import Misuse
from juneau.services import (
    LoadError,
    Readiness,
    VirtualService,
    VpcService,
    get_readiness,
    load_service,
    readiness,
)
from juneau.worker.load import is_program
from juneau.worker.servers import apps


class ServiceSource:
    """Provides a service in its initial state for each start of one node."""

    def __init__(self, given: Any) -> None:
        self._given: VirtualService | Callable[[], VirtualService] = given
        result = given
        early = _EarlyReadiness()
        try:
            if inspect.isclass(given) and issubclass(given, VirtualService):
                result = given()
            elif is_program(given):
                context = copy_context()
                context.run(readiness.outside_scopes.set, early)
                result = context.run(apps.probe, given)
            if isinstance(result, VirtualService):
                early.forward_to(get_readiness())
            else:
                self._given = partial(load_service, given)
                has_app = result is not given and apps.interface_of(result) is not None
                result = load_service(_first_returns(result, early, given) if has_app else given)
        except LoadError as error:
            raise Misuse(f"ServiceNetwork: {error}") from error
        self.first: VirtualService = result
        self._attributes = {
            name: value for name, value in vars(self.first).items() if name != "_juneau_context"
        }

    def check_again(self, what: str, harm: str) -> None:
        """Raise Misuse if a further instance of the service would share mutable state with the first.

        That is so for a service instance with a mutable attribute, and a `VpcService` instance with a mutable
        argument. Such a value may be the service's state, or belong to the test, so it is not copied. In the
        message, `what` names the refused action, and `harm` what the shared state would do.
        """
        mutable = [name for name, value in self._attributes.items() if not _is_constant(value)]
        if isinstance(self.first, VpcService):  # each VPC gets a new object, which shares only the arguments
            args, kwargs = self.first._juneau_arguments
            mutable = [] if _is_constant((*args, *kwargs.values())) else ["__init__'s arguments"]
        if mutable and self._given is self.first:
            raise Misuse(
                f"{what}: {type(self.first).__name__}.{mutable[0]} would {harm}"
                " (pass the class to ServiceNetwork, or a function that creates the service)"
            )

    def again(self) -> VirtualService:
        if not isinstance(self._given, VirtualService):
            return self._given()
        vars(self._given).clear()
        vars(self._given).update(self._attributes)
        return self._given

    def for_another_node(self) -> ServiceSource:
        other = copy.copy(self)
        if isinstance(self._given, VirtualService):
            other.first = other._given = copy.copy(self._given)
        return other


class _EarlyReadiness(Readiness):
    """A placeholder `Readiness` that stores its reason for not being ready, until `forward_to` names the real
    one.

    A factory function gets it during its first call, when it is still unknown whether the factory returns a
    service or an application, and so which `Readiness` is the right one.
    """

    def __init__(self) -> None:
        super().__init__("")
        self._target: Readiness | None = None

    def forward_to(self, target: Readiness) -> None:
        self._target = target
        if self.reason:
            self._set(self.reason)

    def _set(self, reason: str) -> None:
        self.reason = reason
        if self._target is not None:
            self._target._set(reason)


def _first_returns(app: object, early: _EarlyReadiness, factory: Callable[[], Any]) -> Callable[[], Any]:
    """Return a factory that returns `app` at its first call, and calls `factory` after that.

    `app` comes from the trial call that has shown that `factory` makes applications and not services, and
    goes to the first VPC. `early` has stored the readiness that was set in the trial call, and forwards it to
    that VPC's.
    """
    made = [app]

    @wraps(factory)
    def make() -> Any:
        if not made:
            return factory()
        early.forward_to(get_readiness())
        return made.pop()

    return make


def _is_constant(value: object) -> bool:
    if isinstance(value, tuple | frozenset):
        return all(map(_is_constant, value))
    return isinstance(value, int | float | str | bytes | Enum | FunctionType | type | None)
