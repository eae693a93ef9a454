"""Which context variables the VPCs inherit from a start that runs once for all of them.

Libraries such as Sentry put a mutable object into a context variable at its first use, and later note the
current request in it. If that first use is in such a start, all VPCs would write to one object. So they
inherit only immutable values. A server that the start itself opens keeps all variables, as in asyncio.
"""

from __future__ import annotations

import dataclasses
import datetime
import logging
import re
import sys
from contextvars import Context, copy_context
from enum import Enum
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network
from numbers import Number
from pathlib import PurePath
from types import EllipsisType, FunctionType, NoneType
from typing import Final
from uuid import UUID

from juneau.sockets import scope

log = logging.getLogger(__name__)

_IMMUTABLE: Final = (
    *(NoneType, EllipsisType, Number, str, bytes, range, Enum, PurePath, UUID, re.Pattern),
    *(datetime.date, datetime.time, datetime.timedelta, datetime.tzinfo),
    *(IPv4Address, IPv4Network, IPv6Address, IPv6Network),
)
_GLOBAL: Final = type, logging.Logger
"""Each VPC would get the same object without the variable, too."""


def context_for_vpcs(before_start: Context, service_name: str) -> Context:
    """Return a copy of `before_start` with the immutable values that the running task has set since."""
    context = before_start.copy()
    withheld = []
    for variable, value in copy_context().items():
        is_unchanged = variable in before_start and before_start[variable] is value
        if is_unchanged or variable is scope.current:  # each VPC has a scope of its own
            continue

        if is_immutable(value):
            context.run(variable.set, value)
        else:
            withheld.append(variable.name)

    if withheld:
        log.warning(
            "start %s: no VPC inherits these context variables, whose values are mutable: %s (if handlers"
            " need one, set it up for each VPC in `VpcService.start`, or keep its value in an attribute)",
            service_name,
            ", ".join(sorted(withheld)),
        )
    return context


def is_immutable(value: object) -> bool:
    """Return whether neither `value` nor any part of it can change. An unknown class counts as mutable."""
    if isinstance(value, _IMMUTABLE + _GLOBAL):
        return True
    if isinstance(value, FunctionType):
        return value.__closure__ is None
    if isinstance(value, tuple | frozenset):
        return all(map(is_immutable, value))
    if dataclasses.is_dataclass(value) and value.__dataclass_params__.frozen:  # type: ignore[union-attr]
        return all(is_immutable(getattr(value, field.name, None)) for field in dataclasses.fields(value))

    pydantic = sys.modules.get("pydantic")  # a service without settings does not import it
    if pydantic and isinstance(value, pydantic.BaseModel) and value.model_config.get("frozen"):
        return all(is_immutable(field) for _, field in value)
    return False
