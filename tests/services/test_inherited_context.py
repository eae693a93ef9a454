"""The context variables that VPCs inherit from a start for all of them."""

import decimal
import logging
from contextvars import Context, ContextVar
from dataclasses import dataclass
from datetime import UTC
from pathlib import Path

import pytest
from pydantic import BaseModel

from juneau.worker.host.inherited_context import context_for_vpcs

VARIABLE = ContextVar("report")


@dataclass(frozen=True)
class Frozen:
    part: object


@dataclass(unsafe_hash=True)
class Hashable:
    part: object


class FrozenModel(BaseModel, frozen=True):
    part: object


def inherited(before, after):
    """Return the VPCs' value of a variable that a start changes from `before` to `after`."""
    context = Context()
    context.run(VARIABLE.set, before)

    def start():
        VARIABLE.set(after)
        return context_for_vpcs(context, "shop")

    return context.copy().run(start)[VARIABLE]


@pytest.mark.parametrize(
    "value",
    [
        None,
        1,
        "a",
        decimal.Decimal(1),
        UTC,
        Path("a"),
        (1, ("a",)),
        Frozen(1),
        FrozenModel(part=1),
        logging.root,
    ],
)
def test_an_immutable_value_is_inherited(value, caplog):
    assert inherited("old", value) is value
    assert not caplog.records


@pytest.mark.parametrize(
    "value", [{}, [].append, decimal.Context(), (1, ([],)), Frozen({}), Hashable(1), FrozenModel(part=[])]
)
def test_a_value_with_a_mutable_part_is_withheld_with_a_warning(value, caplog):
    assert inherited("old", value) == "old"
    assert "whose values are mutable: report (" in caplog.text


def test_a_value_from_before_the_start_stays(caplog):
    value = {}
    assert inherited(value, value) is value
    assert not caplog.records
