"""Reconciles Services: sets the Vpc of one that was created before its Subnet, and reports conditions."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from juneau.base.time_slices import paced
from juneau.control.api.admission import (
    caller_addresses,
    node_port_and_ingress,
    tenancy,
    unserved_service_reasons,
)
from juneau.control.api.mutation.service_labels import mutate_service, with_vpc
from juneau.control.api.resources import (
    ANNOTATION,
    Condition,
    CoreCondition,
    EndpointSlice,
    Key,
    Resource,
    RouteTable,
    Service,
    Subnet,
    Vpc,
    now,
)
from juneau.control.api.resources.core import CALLER_ADDRESSES, NODE_PORTS, SERVICE_READY, ServiceStatus
from juneau.control.controllers.base import WITHIN_LIMITS, Controller, condition, ready
from juneau.model.cluster import DEFAULT_VPC

_LEFT_OUT: Final = ("SubnetNotFound", "VpcNotFound", "NamespaceNotAllowed")
"""The reasons of a Service's Ready condition which mean that nodes do not serve the Service at all."""
_WITHOUT_WEBHOOKS: Final = ("kube-system", "juneau-system")
"""The namespaces whose Services never get the labels of a Vpc, because kube-proxy must go on serving them,
whatever their annotations say.
"""


class ServiceController(Controller[Service]):
    kind = Service

    def related(self, changed: Resource) -> Iterator[Key | Resource]:
        if isinstance(changed, Subnet):
            yield from self.objects.referring(Service, changed)
        if isinstance(changed, EndpointSlice):
            yield Key("Service", changed.service, changed.namespace)
        if isinstance(changed, RouteTable):
            yield from (route.via.router.key for route in changed.spec.routes if route.via.router)
        yield from tenancy.services_affected_by(self.objects, changed, self.installation.tenancy)

    async def reconcile(self, service: Service) -> None:
        placed = with_vpc(self.objects, service)
        if placed is not service:
            service = await self.store.annotate(placed)
            self.learn(service)
        labels = self._missing_labels(service)
        if labels:
            service = await self.store.label(service.with_metadata(labels=labels))
            self.learn(service)
        problem = await self._problem(service)
        wanted = {
            SERVICE_READY: problem,
            NODE_PORTS: self._node_ports(service, problem),
            CALLER_ADDRESSES: self._caller_addresses(service),
            ANNOTATION + WITHIN_LIMITS: self.above_limits(service),
        }
        if all(_text(state) == _text(service.condition(type_)) for type_, state in wanted.items()):
            return
        conditions = [_written(type_, state) for type_, state in wanted.items() if state is not None]
        changed = service.model_copy(update={"status": ServiceStatus(conditions=conditions)})
        self.learn(await self.store.apply_status(changed, self.manager))

    def _missing_labels(self, service: Service) -> dict[str, str]:
        """Return the labels that the mutating webhook would give a Service of a Vpc, and that it lacks
        because it was written without the webhook. The result is empty in Vpc `default`, and in `kube-system`
        and `juneau-system`.
        """
        if service.vpc == DEFAULT_VPC or service.namespace in _WITHOUT_WEBHOOKS:
            return {}
        wanted = mutate_service(self.objects, service, service, self.installation.tenancy).metadata.labels
        return dict(wanted.items() - service.metadata.labels.items())

    async def _problem(self, service: Service) -> Condition | None:
        if service.awaited_subnet:
            return self.missing(Key("Subnet", service.awaited_subnet))
        missing = None if service.vpc == DEFAULT_VPC else self.missing(Key("Vpc", service.vpc))
        if missing:
            return missing
        slices = self.objects.referring(EndpointSlice, service)
        async for part in paced([(each,) for each in slices] or [()]):
            for reason, problem in unserved_service_reasons.find_problems(
                self.objects, service, self.installation, part
            ):
                return ready(False, reason, problem.message)
        return None

    def _caller_addresses(self, service: Service) -> Condition | None:
        found = caller_addresses.why_without_effect(self.objects, service)
        if found is None:
            return None
        reason, problem = found
        return condition(CALLER_ADDRESSES, False, reason, problem.message)

    def _node_ports(self, service: Service, problem: Condition | None) -> Condition | None:
        if service.vpc == DEFAULT_VPC or not service.has_node_ports:
            return None
        closed = node_port_and_ingress.why_node_ports_are_closed(self.objects, service)
        if closed:
            return condition(NODE_PORTS, False, "NodePortsNotAllowed", closed.message)
        if problem is not None and problem.reason in _LEFT_OUT:
            return problem
        ignored = node_port_and_ingress.warn_of_ignored_fields(service, self.objects.get(Vpc, service.vpc))
        return condition(NODE_PORTS, True, "Open", "; ".join(map(str, ignored)))


def _text(state: Condition | CoreCondition | None) -> tuple[str, str] | None:
    return (state.reason, state.message) if state else None


def _written(type_: str, state: Condition) -> CoreCondition:
    ours = state.model_copy(update={"type": type_, "last_transition_time": now()})
    return CoreCondition.model_validate(ours.model_dump(mode="json", by_alias=True))
