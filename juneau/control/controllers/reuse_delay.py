"""The freed addresses of one pool whose reuse is delayed, and the namespaces that had them."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterator
from typing import NamedTuple


class _Freed(NamedTuple):
    until: float
    namespace: str | None


class ReuseDelay:
    """A namespace is "" for a cluster-scoped user of an address, and None if it is not known."""

    def __init__(self) -> None:
        self._freed: OrderedDict[str, _Freed] = OrderedDict()
        """By address, the earliest first."""
        self._by_namespace: dict[str | None, OrderedDict[str, None]] = {}

    def __contains__(self, address: str) -> bool:
        return address in self._freed

    def add(self, address: str, namespace: str | None, until: float) -> None:
        self.discard(address)
        self._freed[address] = _Freed(until, namespace)
        self._by_namespace.setdefault(namespace, OrderedDict())[address] = None

    def discard(self, address: str) -> None:
        if freed := self._freed.pop(address, None):
            del self._by_namespace[freed.namespace][address]
            if not self._by_namespace[freed.namespace]:
                del self._by_namespace[freed.namespace]

    def expire(self, now: float) -> Iterator[str]:
        """Forget the addresses whose delay is over, and yield them."""
        while self._freed and self._freed[first := next(iter(self._freed))].until <= now:
            self.discard(first)
            yield first

    def is_foreign(self, address: str, namespace: str) -> bool:
        """Return whether the address is delayed, and was last used outside `namespace`."""
        return address in self._freed and self._freed[address].namespace != namespace

    def fallbacks(self, namespace: str) -> Iterator[str]:
        """Yield the addresses for a pool that has no others, first those that `namespace` has freed.

        So a tenant cannot cycle through the pool to obtain the address that another has just freed.
        """
        yield from self._by_namespace.get(namespace, ())
        yield from self._freed
