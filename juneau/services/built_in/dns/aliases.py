"""The CNAME targets that upstream replies have named. Some clients look them up in a second query."""

from __future__ import annotations

from typing import Final, NamedTuple

MAX_TARGETS: Final = 1024
MAX_ORIGINS: Final = 4
"""The most origins (names whose CNAME chain leads to a target) that are kept for one target. Above this
limit, the least recently added origin is dropped. `MAX_TARGETS` limits the targets in the same way.
"""


class Origin(NamedTuple):
    """A name whose CNAME chain leads to a target, and the time at which this record of the chain expires."""

    name: bytes
    until: float
    is_trusted: bool
    """Whether each reply of the chain came from a nameserver of the node. If not, a server that a tenant has
    chosen took part, and the rules that allow `name` give no egress to the target's addresses.
    """


class Aliases:
    """The CNAME targets of one VPC, each with the names that lead to it. Names are in wire form and lower
    case.
    """

    def __init__(self) -> None:
        self._origins: dict[bytes, list[Origin]] = {}

    def origins(self, target: bytes, now: float) -> list[Origin]:
        return [each for each in self._origins.get(target, ()) if each.until > now]

    def add(self, target: bytes, origin: Origin, now: float) -> None:
        """Record that the CNAME chain of `origin` leads to the name `target`. If `origin` is itself the
        target of other names, record these for `target` too. Only the last `MAX_ORIGINS` origins are kept.
        """
        inherited = [
            Origin(each.name, min(each.until, origin.until), each.is_trusted and origin.is_trusted)
            for each in self.origins(origin.name, now)
        ]
        new = [origin, *inherited]
        names = {each.name for each in new}
        kept = [each for each in self._origins.pop(target, ()) if each.name not in names]
        self._origins[target] = (kept + new)[-MAX_ORIGINS:]
        if len(self._origins) > MAX_TARGETS:
            del self._origins[next(iter(self._origins))]
