"""What users have written, at one moment.

Histories reuse names. So each object also has a *life*, such as `red#7`, which no later object has.
"""

from dataclasses import dataclass, field
from enum import IntEnum

DEFAULT = "default"


class Grade(IntEnum):
    """Whether traffic passes. Several conditions together have the lowest of their grades."""

    NEVER = 0
    MAY = 1
    MUST = 2


@dataclass(frozen=True, eq=False)
class Object:
    """A resource other than a Pod, or one of these:

    Holder    the node that has an egress address
    Namespace one with the label `subnet`; `earlier` in its spec is what was decided before
    Routed    the `routedCIDRs` of Vpc default
    Previous  a node that runs the previous release
    """

    name: str
    """With `NAMESPACE/` before it, if it has one."""
    life: str
    spec: dict
    """As in the manifest. rig/manifests.py reads a Service's shorter form, and a Vpc's `byLabel`."""
    vpc_lives: dict = field(default_factory=dict)
    """By name, the lives of the Vpcs that it was written for."""

    @property
    def namespace(self):
        return self.name.rpartition("/")[0]

    @property
    def vpc(self):
        return self.spec.get("vpc")


@dataclass(frozen=True)
class Pod:
    name: str
    life: str
    node: str
    subnet: str
    subnet_life: str
    vpc: str
    vpc_life: str
    app: str
    address: str = ""
    state: str = "ready"
    """`ready`, `unready`, or `terminating`, in which it still serves."""
    listed_app: str | None = None
    """The label by which EndpointSlices list it, in a view that has them in another version than the Pod."""

    @property
    def namespace(self):
        return self.name.rpartition("/")[0]

    @property
    def labels(self):
        return {"app": self.app}

    @property
    def is_ordinary(self):
        return self.vpc == DEFAULT

    def __str__(self):
        return f"{self.life} ({self.address} in {self.subnet_life} of {self.vpc_life}, on {self.node})"


class Config:
    """Objects by kind and name; running Pods by their life. It never changes."""

    def __init__(self, kinds=None):
        self.kinds = kinds or {}

    def get(self, kind, name):
        return self.kinds.get(kind, {}).get(name)

    def spec(self, kind, name):
        found = self.get(kind, name)
        return found.spec if found else {}

    def names(self, kind):
        return list(self.kinds.get(kind, ()))

    def all(self, kind):
        return list(self.kinds.get(kind, {}).values())

    def of_vpc(self, kind, vpc):
        return [each for each in self.all(kind) if each.vpc == vpc]

    def changed(self, kind, name, value):
        """Return a copy with this object, or without it if `value` is None."""
        objects = self.kinds.get(kind, {}) | {name: value}
        if value is None:
            del objects[name]
        return Config(self.kinds | {kind: objects})
