"""Label selectors, as in Kubernetes."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, Literal, TypeAlias

from pydantic import Field, WithJsonSchema

from juneau.control.api.resources.meta import CelRule, StrictModel
from juneau.control.api.resources.unknown_values import EXTENSIBLE
from juneau.model.netpol.semantics import Requirement

LabelKey: TypeAlias = Annotated[str, Field(min_length=1, max_length=317)]
LabelValue: TypeAlias = Annotated[str, Field(max_length=63)]
Labels: TypeAlias = Annotated[
    dict[str, str],
    WithJsonSchema(
        {
            "type": "object",
            "maxProperties": 64,
            "additionalProperties": {"type": "string", "maxLength": 63},
        }
    ),
]


class LabelRequirement(StrictModel):
    key: LabelKey
    """The name of a label."""
    operator: Annotated[Literal["In", "NotIn", "Exists", "DoesNotExist"], EXTENSIBLE]
    """What must be true of the label. NotIn also selects objects without it."""
    values: Annotated[tuple[LabelValue, ...], Field(max_length=100)] = ()
    """The values that the operators In and NotIn compare the label with."""

    def matches(self, labels: Mapping[str, str]) -> bool:
        return Requirement(self.key, self.operator, self.values).holds(labels)

    @property
    def is_valid(self) -> bool:
        """Whether the values fit the operator: In and NotIn need values, and the others take none."""
        return bool(self.values) == (self.operator in ("In", "NotIn"))


class LabelSelector(StrictModel):
    match_labels: Labels = Field(default_factory=dict)
    """The labels that a selected object must have."""
    match_expressions: Annotated[
        tuple[
            Annotated[
                LabelRequirement,
                CelRule(
                    "(self.operator in ['In', 'NotIn']) == (has(self.values) && size(self.values) > 0)",
                    "needs values with In and NotIn, and none with Exists and DoesNotExist",
                ),
            ],
            ...,
        ],
        Field(max_length=16),
    ] = ()
    """Further conditions on the labels. A selected object must meet all of them."""

    def matches(self, labels: Mapping[str, str]) -> bool:
        has_labels = self.match_labels.items() <= labels.items()
        return has_labels and all(expression.matches(labels) for expression in self.match_expressions)

    @property
    def is_empty(self) -> bool:
        return not self.match_labels and not self.match_expressions
