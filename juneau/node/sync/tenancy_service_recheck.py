"""Finds the Services that a node must check again when a namespace gains or loses a Vpc or a Subnet."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from functools import cache, partial

from juneau.base.time_slices import paced
from juneau.control.api import resources as res
from juneau.control.api.admission.tenancy import (
    access_fields,
    check_subnet_access,
    check_vpc_access,
    services_affected_by,
)
from juneau.control.api.graph.object_index import Objects
from juneau.control.api.resources import Key, Resource
from juneau.model.tenant_trust import Tenancy


class TenancyChanges:
    def __init__(self, objects: Objects, tenancy: Tenancy, enqueue: Callable[[Key], None]) -> None:
        self._objects = objects
        self._tenancy = tenancy
        self._enqueue = enqueue
        self._versions: dict[Key, list[Resource | None]] = {}
        """The versions that each Namespace, Vpc or Subnet has had since its last `recheck`."""

    def on_change(self, old: Resource | None, new: Resource | None) -> None:
        """Note a change of a Namespace, Vpc or Subnet that may affect access to a Vpc, for `recheck`. If a
        Service's Vpc has changed, queue it with its EndpointSlices at once. Call it before the object itself
        is queued.
        """
        changed = new or old
        if changed is None or not self.may_change_access(old, new):
            return
        if isinstance(changed, res.Service):
            for key in self._with_backends(changed):
                self._enqueue(key)
        else:
            self._versions.setdefault(changed.key, [old]).append(new)

    def may_change_access(self, old: Resource | None, new: Resource | None) -> bool:
        return access_fields(old, self._tenancy) != access_fields(new, self._tenancy)

    async def recheck(self, key: Key) -> None:
        """Queue the Services, with their EndpointSlices, whose permission to use their Vpc may have changed
        with the Namespace, Vpc or Subnet `key`.
        """
        versions = self._versions.pop(key, ())
        if not versions:
            return
        differs = cache(partial(self._differs, versions))
        found = (services_affected_by(self._objects, each, self._tenancy) for each in versions if each)
        seen: set[Key] = set()
        async for service in paced(service for services in found for service in services):
            if service.key not in seen and differs(service.vpc):
                seen.add(service.key)
                async for each in paced(self._with_backends(service)):
                    self._enqueue(each)

    def _with_backends(self, service: res.Service) -> Iterator[Key]:
        """Return the keys of the Service's EndpointSlices, and then its own.

        With this order, the Service is never programmed with a forbidden backend.
        """
        return (each.key for each in (*self._objects.referring(res.EndpointSlice, service), service))

    def _differs(self, versions: Sequence[Resource | None], vpc: str) -> bool:
        """Return whether the `versions` of one object may differ in which access they give to the Vpc `vpc`
        and its Subnets.

        Only the versions of a Namespace are compared, because most label changes do not affect access. For a
        Vpc, a Subnet, a creation or a deletion, the result is True.
        """
        namespaces = [each for each in versions if isinstance(each, res.Namespace)]
        return len(namespaces) < len(versions) or len({self._allowed(each, vpc) for each in namespaces}) > 1

    def _allowed(self, namespace: res.Namespace, vpc: str) -> tuple[bool, ...]:
        objects = self._objects
        tenancy = self._tenancy
        subnets = (each for each in objects.referring(res.Subnet, Key("Vpc", vpc)) if _has_selector(each))
        refusals = (check_subnet_access(objects, namespace, each.name, tenancy) for each in subnets)
        return tuple(each is None for each in (check_vpc_access(objects, namespace, vpc, tenancy), *refusals))


def _has_selector(subnet: res.Subnet) -> bool:
    return subnet.spec.allowed_namespaces is not None
