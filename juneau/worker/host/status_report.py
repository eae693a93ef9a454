"""What a host can tell about its services: where they listen, and why one does not run or is not ready."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from inspect import signature
from typing import Any

from juneau.model.cluster import ClusterView
from juneau.services import readiness
from juneau.services.framework import QuestionError
from juneau.worker.host.binding_table import BindingTable
from juneau.worker.host.desired_bindings import ListenerId, without_port
from juneau.worker.host.hosted_service import ALL_VPCS, HostedService, NotRunning
from juneau.worker_protocol.status import NOT_READY, Status


class StatusReport:
    """Reads the state of a host's services and bindings, and changes nothing."""

    def __init__(
        self,
        services: Mapping[str, HostedService],
        bindings: BindingTable,
        view: Callable[[], ClusterView],
        subnets: Callable[[], Iterable[str]],
    ) -> None:
        """`view` returns the host's current view of the cluster, and `subnets` the names of its Subnets."""
        self._services = services
        self._bindings = bindings
        self._view = view
        self._subnets = subnets
        self._package_readiness = readiness.outside_scopes.get()

    # Starts

    def not_running(self) -> Iterator[NotRunning]:
        for hosted in self._services.values():
            yield from hosted.not_running()

    @property
    def is_starting(self) -> bool:
        """Whether some service has neither started nor failed yet, for all VPCs or in one. After 30 s
        without either, it no longer counts.
        """
        return any(not entry.error for entry in self.not_running())

    @property
    def failed(self) -> dict[int, str]:
        """The error message of each service whose start for all VPCs has failed or is slow, and has not
        succeeded since, by service id. A failure in one VPC does not count.
        """
        errors = {hosted.service_id: hosted.error(ALL_VPCS) for hosted in self._services.values()}
        return {service_id: why for service_id, why in errors.items() if why}

    def start_deadline(self) -> float | None:
        """Return the event loop's time until which applications and shared members may start, if some do."""
        deadlines = (hosted.objects.start_deadline for hosted in self._services.values() if hosted.objects)
        return max((each for each in deadlines if each is not None), default=None)

    def errors_of(self, classes: type[Exception] | tuple[type[Exception], ...]) -> set[str]:
        """Return the current errors of life cycles that an exception of these classes has caused."""
        cycles = (cycle for hosted in self._services.values() for cycle in hosted.cycles.values())
        return {cycle.error for cycle in cycles if issubclass(cycle.error_class, classes)}

    # Listeners and readiness

    def status(self, subnets: Iterable[str] | None = None) -> list[Status]:
        """Return the status of every listener that should be bound in `subnets`, or in all Subnets if that is
        None, sorted.
        """
        if subnets is None:
            subnets = {*self._bindings.running, *self._bindings.errors}
            for hosted in self._services.values():
                subnets.update(hosted.vpcs)  # its keys are the Subnets where the service has an address

        rows: dict[ListenerId, Status] = {}
        for subnet in subnets:
            vpc = self._vpc_of(subnet)
            for name, binding in self._bindings.running.get(subnet, {}).items():
                rows[name] = Status(name.service, vpc, subnet, str(binding.spec.addr), error="")
            for name, error in self._bindings.errors.get(subnet, {}).items():
                rows[name] = Status(name.service, vpc, subnet, _port(name), error)

            # A failed start in the Subnet's VPC concerns no particular port.
            for service, hosted in self._services.items():
                error = hosted.error(hosted.vpcs[subnet]) if subnet in hosted.vpcs else ""
                if error:
                    rows[without_port(service, subnet)] = Status(service, vpc, subnet, "", error)

        return [rows[name] for name in sorted(rows)]

    def not_ready(self, subnet: str = "") -> dict[str, str]:
        """Return the reason of each running service that has reported that it is not ready, by service name.

        With `subnet`, only services with an address in that Subnet count, and their reasons for its VPC are
        included. Without it, only reasons that apply to all VPCs are returned.
        """
        reason_by_service = {}
        vpc = self._vpc_of(subnet)
        for name, hosted in self._services.items():
            vpc_by_subnet = hosted.vpcs  # has the Subnets where the service has an address
            if not hosted.is_running or (subnet and subnet not in vpc_by_subnet):
                continue

            # A service can give one reason for all VPCs (in `start`), and one for this VPC (as in a handler).
            reasons = [readiness.reason_of(hosted.servers.get(key)) for key in (ALL_VPCS, vpc)]
            if hosted.is_foreign:
                # A third-party package can also give one for all its services, as during its import. Process
                # and package differ only in tests, where several nodes share a process.
                reasons = [readiness.OF_PROCESS.reason, self._package_readiness.reason, *reasons]

            distinct_reasons = dict.fromkeys(reason for reason in reasons if reason)  # keeps the order
            if distinct_reasons:
                reason_by_service[name] = "; ".join(distinct_reasons)
        return reason_by_service

    def unready(self) -> Iterator[dict[str, str]]:
        """Yield the `service` and the `reason` of each service that says that it is not ready: for all VPCs,
        or in each VPC in which it runs. So one tenant's problem does not count while another tenant is
        served.
        """
        for_all_vpcs = self.not_ready()
        for name, hosted in self._services.items():
            running = (vpc for vpc in dict.fromkeys(hosted.vpcs.values()) if not hosted.error(vpc))
            reasons = [readiness.reason_of(hosted.servers.get(vpc)) for vpc in running]
            reason = for_all_vpcs.get(name) or (reasons[0] if reasons and all(reasons) else "")
            if reason:
                yield {"service": name, "reason": reason}

    def rows(self) -> Iterator[dict[str, str]]:
        """Yield the rows of `status` as dictionaries for JSON. If a service says that it is not ready, its
        rows also have the reason under `notReady`. Such a service gets a row even where it has no listener,
        or if it is in no Subnet.
        """
        for subnet in sorted(self._subnets()):
            vpc = self._vpc_of(subnet)
            rows = self.status([subnet])
            reasons = self.not_ready(subnet)
            without_listener = reasons.keys() - {row.service for row in rows}
            for name in sorted(without_listener):
                rows.append(Status(name, vpc, subnet, address="", error=""))

            for row in rows:
                if row.service in reasons:
                    yield row._asdict() | {NOT_READY: reasons[row.service]}
                else:
                    yield row._asdict()

        # Add the services that are in no Subnet yet: an operator should see the problem before a Pod does.
        for name, reason in self.not_ready().items():
            if not self._services[name].vpcs:
                row = Status(name, vpc="", subnet="", address="", error="")
                yield row._asdict() | {NOT_READY: reason}

    def _vpc_of(self, subnet: str) -> str:
        known = self._view().subnets
        return known[subnet].vpc if subnet in known else ""

    # Diagnostic questions

    async def ask(self, name: str = "", what: str = "", **arguments: str) -> Any:
        """Call the diagnostic handler `what` (see `_juneau_questions`) of the service `name` with
        `arguments`, and return its result.

        Raises QuestionError if that service is not running, has no such handler, or the arguments are wrong.
        """
        running = sorted(each for each, hosted in self._services.items() if hosted.is_running)
        if name not in running:
            raise QuestionError(f"no service {name!r} runs here (services: {', '.join(running)})")

        questions = self._services[name].service._juneau_questions()
        if what not in questions:
            known = ", ".join(sorted(questions)) or "none"
            raise QuestionError(f"service {name} has no answer to {what!r} (questions: {known})")

        # The arguments are checked apart, so that a TypeError inside the handler is not blamed on them.
        try:
            signature(questions[what]).bind(**arguments)
        except TypeError as error:
            raise QuestionError(f"service {name}, {what}: {error}") from None
        return await questions[what](**arguments)


def _port(name: ListenerId) -> str:
    return f":{name.port}/{name.proto.name.lower()}" if name.port else ""
