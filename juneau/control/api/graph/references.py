"""The references between kinds, collected from the `Registration` of each kind.

A reference is a field that names another object, such as `spec.vpc` of a Subnet. Admission, controllers, the
indexes of `Objects` and the table in docs/reference/resources.md all use `REFERENCES`, which lists all such
fields.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import Any, Final, NamedTuple

from juneau.control.api import resources as res
from juneau.control.api.resources import Key, Resource
from juneau.control.api.resources.meta import DeletionEffect


class Reference(NamedTuple):
    """A field in which objects of `kind` name objects of the kind `target`. Its other members are copied from
    the `ReferenceField` in which `kind` declares that field.
    """

    kind: type[Resource]
    field: str
    target: type[Resource]
    names: Callable[[Any], Iterable[str | Key]]
    effect: DeletionEffect
    required: bool
    reported: str


_FIRST: Final[tuple[type[Resource], ...]] = (
    res.Subnet,
    res.RouteTable,
    res.VpcEndpoint,
    res.DNSZone,
    res.VpcPeering,
    res.TransitGatewayAttachment,
)
"""The kinds whose references come first in `REFERENCES`. The order matters because a message about an object
in use lists only the first few users.
"""

REFERENCES: Final = tuple(
    Reference(
        kind,
        declared.field,
        res.BY_KIND[declared.target],
        declared.names,
        declared.effect,
        declared.required,
        declared.reported,
    )
    for kind in dict.fromkeys((*_FIRST, *res.ALL))
    for declared in kind.registration.references
)

PROTECTED: Final = frozenset(r.target for r in REFERENCES if r.effect == "refuse")
"""The kinds with deletion protection: at least one reference to them has the effect "refuse", which forbids
deleting an object while another names it in that field.
"""

_BY_KIND: Final[dict[type[Resource], list[Reference]]] = {}
for _reference in REFERENCES:
    _BY_KIND.setdefault(_reference.kind, []).append(_reference)


def referenced_keys(resource: Resource) -> Iterator[tuple[Reference, Key]]:
    """Yield the key of each object that `resource` refers to, whether it exists or not, preceded by the
    reference that names it.
    """
    for reference in _BY_KIND.get(type(resource), ()):
        for name in reference.names(resource):
            if isinstance(name, Key):  # the target may be in another namespace, so the field gives its key
                yield reference, name
            elif name:  # an optional field that is not set gives ""
                namespace = resource.namespace if reference.target.namespaced else ""
                yield reference, Key(reference.target.__name__, name, namespace)
