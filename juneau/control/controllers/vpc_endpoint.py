"""Reconciles VpcEndpoints: allocates the address, and checks access to the Service and its backends."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Final

from juneau.base.time_slices import paced
from juneau.control.api import generated_names
from juneau.control.api.admission import tenancy
from juneau.control.api.admission.node_port_and_ingress import SERVICE_SUFFIX, ingress_service_key
from juneau.control.api.conversion import dns_name_conflicts
from juneau.control.api.resources import (
    ANNOTATION,
    AllocationClaim,
    AllocationValue,
    Condition,
    Endpoint,
    EndpointSlice,
    Key,
    Pod,
    Resource,
    Service,
    Subnet,
    Vpc,
    VpcEndpoint,
    now,
)
from juneau.control.api.resources.vpc_endpoint import POD_ADDRESSES, PodAddress
from juneau.control.controllers import vpc_endpoint_ingress_service
from juneau.control.controllers import vpc_endpoint_pod_addresses as pod_addresses
from juneau.control.controllers.base import (
    Controller,
    TryAgain,
    absent,
    condition,
    moved,
    owners_of_old_pool,
    pending,
)
from juneau.control.controllers.vpc_endpoint_ingress_service import Backends, served_ports
from juneau.control.store.interface import Refused
from juneau.model import policy
from juneau.model.cluster import DEFAULT_VPC

_INGRESS: Final = "IngressServiceCreated"
_NAME_LENGTHS: Final = range(1, 254)
"""The valid lengths of a Pod's name. The name in an EndpointSlice's `targetRef` is ignored if it has another
length, because the API server does not check it.
"""


class VpcEndpointController(Controller[VpcEndpoint]):
    kind = VpcEndpoint

    def related(self, changed: Resource) -> Iterator[Key | Resource]:
        for vpc in owners_of_old_pool(changed):
            yield from self.objects.referring(VpcEndpoint, vpc)
        for service in tenancy.services_affected_by(self.objects, changed, self.installation.tenancy):
            yield from self.objects.referring(VpcEndpoint, service)
        match changed:
            case Vpc():
                yield from self.objects.referring(VpcEndpoint, changed)
                if changed.name == DEFAULT_VPC:
                    for service in self.objects.referring(Service, changed):
                        yield from self.objects.referring(VpcEndpoint, service)
            case Service():
                yield from self.objects.referring(VpcEndpoint, changed)
                name = changed.name.removesuffix(SERVICE_SUFFIX)
                if name != changed.name:
                    yield from self.objects.referring(VpcEndpoint, Key("Service", name, changed.namespace))
            case VpcEndpoint():
                for name in changed.spec.dns_names:
                    yield from self.objects.named(VpcEndpoint, changed.spec.vpc, name)
            case EndpointSlice():
                of = changed.service or changed.name.rpartition("-")[0]  # ours may have lost its label
                for name in {of, of.removesuffix(SERVICE_SUFFIX)}:
                    yield from self.objects.referring(VpcEndpoint, Key("Service", name, changed.namespace))

    async def reconcile(self, endpoint: VpcEndpoint) -> None:
        vpc = self.objects.get(Vpc, endpoint.spec.vpc)
        if vpc is None:
            text = absent(Key("Vpc", endpoint.spec.vpc)).message
            names = ("AddressAllocated", "ServiceAccepted", "Ready")
            unavailable = [condition(name, False, "VpcUnavailable", text) for name in names]
            await self.release(endpoint)
            await self.report(endpoint, *unavailable, address="", allocation_claim="", pod_addresses=())
            return

        claim = None
        if vpc.spec.endpoint_pool is None:
            text = f"Vpc {vpc.name} has no spec.endpointPool: add one with its cidrs"
            allocated = condition("AddressAllocated", False, "EndpointPoolNotConfigured", text)
        else:
            pool = generated_names.endpoint_pool(vpc.name)
            wanted = AllocationValue(ip=endpoint.spec.address)
            claim = await self.claim(endpoint, pool, "status.address", wanted)
            allocated = condition("AddressAllocated", False, "Allocating", pending(claim))
        if claim and claim.status.value:
            allocated = condition("AddressAllocated", True, "Allocated", self._taken_names(endpoint))

        accepted = self._accepted(endpoint)
        address = claim.status.value.ip if claim else ""
        state = await self._ready(endpoint, allocated, accepted)

        # An endpoint that is not accepted keeps its address, but publishes no backend.
        served_at = address if accepted.status == "True" else ""
        backends = await self._backends(endpoint) if served_at else Backends()
        endpoint, pod_claims = await self._assign_pod_addresses(endpoint, backends.pods)
        ingress = await self._reconcile_ingress_service(endpoint, served_at, state, backends)
        await self.release(endpoint, claim, *pod_claims)

        new_conditions = [allocated, accepted]
        old_conditions = endpoint.status.conditions
        if ingress:
            new_conditions.append(ingress)
            if ingress.status != "True":
                # The ingress was asked for, so the endpoint is not ready without it.
                state = ingress.model_copy(update={"type": "Ready"})
        else:
            # `report` keeps a condition that it is not given, so remove that of an earlier ingress.
            old_conditions = tuple(each for each in old_conditions if each.type != _INGRESS)
        await self.report(
            endpoint,
            *new_conditions,
            *moved(claim),
            state,
            conditions=old_conditions,
            address=address,
            allocation_claim=claim.name if claim else "",
        )
        await self.record(endpoint.key, address)

        # No event says when the API server will accept the ingress Service.
        if ingress and ingress.reason == "Refused":
            raise TryAgain(ingress.message)

    async def _backends(self, endpoint: VpcEndpoint) -> Backends:
        """Return the backends of the endpoint's Service that are in that Service's Vpc. The result is empty
        without `spec.ingress`.
        """
        service = self.objects.at(_service(endpoint))
        found = Backends()
        if not (isinstance(service, Service) and _has_ingress(endpoint)):
            return found
        async for part in paced(self.objects.referring(EndpointSlice, service)):
            ports = served_ports(service, part)
            async for each in paced(part.endpoints or () if part.address_type == "IPv4" else ()):
                if self._is_in(service.vpc, each):
                    found.add(each, ports, _own_pod(service, each) if endpoint.spec.max_pod_addresses else "")
        return found

    async def _assign_pod_addresses(
        self, endpoint: VpcEndpoint, backends: Mapping[str, Endpoint]
    ) -> tuple[VpcEndpoint, list[AllocationClaim | None]]:
        """Give the backend Pods addresses of their own, and write them to `status.podAddresses`, which must
        happen before an EndpointSlice lists them. Return the updated endpoint, and the claims of those
        addresses.
        """
        limit = endpoint.spec.max_pod_addresses
        old = endpoint.status
        time = now()
        if not (limit or old.pod_addresses or old.condition(POD_ADDRESSES)):
            return endpoint, []  # the feature is off, and has left nothing to release

        kept = {each.pod: each for each in pod_addresses.kept(old.pod_addresses, backends, limit, time)}
        pool = generated_names.endpoint_pool(endpoint.spec.vpc)
        claims = []
        addresses = []
        why = ""
        for pod in (*kept, *pod_addresses.next_pods([*kept.values()], backends, limit)):
            claim = await self.claim(endpoint, pool, generated_names.pod_address_field(pod))
            claims.append(claim)
            freed_at = kept[pod].freed_at if pod in kept else None
            if claim and claim.status.value:
                addresses.append(PodAddress(pod=pod, address=claim.status.value.ip, freed_at=freed_at))
            else:
                why = pending(claim)

        # No event says when the address of a former backend may be released.
        seconds = pod_addresses.seconds_until_release(addresses, time)
        if seconds is not None:
            self.again_after(endpoint.key, seconds)

        if limit:
            states = [pod_addresses.state(addresses, backends, why)]
            others = old.conditions
        else:
            # `report` keeps a condition that it is not given, so remove that of the feature.
            states = []
            others = tuple(each for each in old.conditions if each.type != POD_ADDRESSES)
        updated = await self.report(endpoint, *states, conditions=others, pod_addresses=tuple(addresses))
        return updated, claims

    async def _reconcile_ingress_service(
        self, endpoint: VpcEndpoint, address: str, state: Condition, backends: Backends
    ) -> Condition | None:
        """Create, update or delete the headless Service that Ingresses name to reach the endpoint. Return the
        condition IngressServiceCreated, or None unless the endpoint has `spec.ingress` and is in Vpc
        `default`.

        `address` is "" if the endpoint has none, or may not reach its Service. Then `state` says why.
        """
        if not _has_ingress(endpoint):
            await self._keep(endpoint)
            return None
        key = ingress_service_key(endpoint)
        service = self.objects.at(_service(endpoint))
        if not address or not isinstance(service, Service):
            await self._keep(endpoint)
            return condition(_INGRESS, False, state.reason, state.message)
        wanted, slices = vpc_endpoint_ingress_service.objects(endpoint, service, address, backends)
        restored = list(vpc_endpoint_ingress_service.restored(self.objects, wanted))
        for each in restored:
            await self.disown(each)
        found = self.objects.at(key)
        if found is not None and not found.is_owned_by(endpoint):
            await self._keep(endpoint)
            await self.collect(endpoint, found)
            whose = "".join(f" of {owner.kind} {owner.name}" for owner in found.owners[:1])
            return condition(_INGRESS, False, "NameTaken", f"{key}{whose} exists already: delete one of them")
        for found in (self.objects.at(each.key) for each in slices):
            if found is not None and not found.is_owned_by(endpoint) and found not in restored:
                return condition(_INGRESS, False, "NameTaken", f"{found} has lost its owner: delete it")
        try:
            await self._keep(endpoint, wanted, *slices)
        except Refused as error:  # by a quota, for example; the endpoint itself works
            await self._keep(endpoint)
            return condition(_INGRESS, False, "Refused", str(error))
        return condition(_INGRESS, True, "Created", f"Ingresses can name {key}")

    async def _keep(self, endpoint: VpcEndpoint, *wanted: Service | EndpointSlice) -> None:
        """Create those of `wanted` that are missing, update the endpoints of its slices, and delete all other
        Services and EndpointSlices that `endpoint` owns.

        An object that differs in more than its endpoints is deleted too, and a later reconcile creates it
        again.
        """
        existing = [(self.objects.at(each.key), each) for each in wanted]
        for old, each in existing:  # first, so that an address that moves to a new slice is always listed
            if old is None:
                await self._create(each)
        for old, each in existing:
            if isinstance(old, EndpointSlice) and isinstance(each, EndpointSlice):
                present, right = map(vpc_endpoint_ingress_service.targets, (old, each))
                if old.is_owned_by(endpoint) and present != right:
                    changed = old.model_copy(update={"endpoints": each.endpoints})
                    self.learn(await self.store.set_endpoints(changed))
        contents = [vpc_endpoint_ingress_service.content(each) for each in wanted]
        for found in self.objects.owned(endpoint.metadata.uid):
            if (
                isinstance(found, Service | EndpointSlice)
                and vpc_endpoint_ingress_service.content(found) not in contents
            ):
                await self.disown(found)

    def _taken_names(self, endpoint: VpcEndpoint) -> str:
        """Return a message about `dnsNames` that resolve to another endpoint; "" if there are none.

        The message goes into a condition, and a change of it makes nodes work out again which endpoint has
        each name.
        """
        found = dns_name_conflicts.older_endpoints(self.objects, endpoint)
        texts = (
            f"{name} resolves to the address of {other}, which is older" for name, other in found.items()
        )
        return "; ".join(texts)

    def _accepted(self, endpoint: VpcEndpoint) -> Condition:
        """Return the condition ServiceAccepted. It is True if the endpoint's Service exists with a ClusterIP,
        the Service's namespace may use the Service's Vpc, and that Vpc enables `internal`, `consume` or
        `provider` in `spec.service`. If the endpoint is in another Vpc, only `provider` is enough.
        """
        key = _service(endpoint)
        service = self.objects.get(Service, key.name, key.namespace)
        if service is None:
            return _refused(
                "ServiceNotFound", f"{key} does not exist: create it, or name another in spec.service"
            )
        if not service.has_cluster_ip:
            hint = "name a Service that is neither headless nor ExternalName"
            return _refused("ClusterIPUnavailable", f"{key} has no ClusterIP: {hint}")
        owner = self.objects.get(Vpc, service.vpc)
        whose = f"{key} belongs to Vpc {service.vpc}, which"
        if owner is None:
            hint = f"create it, or correct the annotation {ANNOTATION}vpc"
            return _refused("ServiceVpcNotFound", f"{whose} does not exist: {hint}")
        refusal = tenancy.check_service_access(self.objects, service, self.installation.tenancy)
        if refusal:
            return _refused("NamespaceNotAllowed", f"{key}: {refusal.message}")
        is_foreign = owner.name != endpoint.spec.vpc
        hint = policy.provider_advice(owner.name) if is_foreign else policy.routing_advice(owner.name)
        if not policy.has_service_routing(owner.spec):
            return _refused("ServiceRoutingDisabled", f"{whose} has no Service routing: {hint}")
        if is_foreign and not owner.spec.nat_source_subnet:
            return _refused("NotAServiceProvider", f"{whose} is no provider: {hint}")
        return condition("ServiceAccepted", True, "Accepted", _unreachable_ports(service))

    async def _ready(self, endpoint: VpcEndpoint, allocated: Condition, accepted: Condition) -> Condition:
        if allocated.status != "True":
            reason = "AddressPending" if allocated.reason == "Allocating" else allocated.reason
            return condition("Ready", False, reason, allocated.message)
        key = _service(endpoint)
        service = self.objects.get(Service, key.name, key.namespace)
        if accepted.status != "True" or service is None:  # it may just have been deleted
            return condition("Ready", False, "ServiceNotAccepted", accepted.message)
        if service.spec.ports and not any(policy.is_carried(port.protocol) for port in service.spec.ports):
            return condition("Ready", False, "BackendUnavailable", accepted.message)
        if not await self._has_backend(service):
            text = f"no ready Pod of Vpc {service.vpc} is behind {key}: check its selector, and those Pods"
            return condition("Ready", False, "BackendUnavailable", text)
        return condition(
            "Ready", True, "Ready", "; ".join(filter(None, (allocated.message, accepted.message)))
        )

    async def _has_backend(self, service: Service) -> bool:
        async for found in paced(self.objects.referring(EndpointSlice, service)):
            if service.spec.selector and not served_ports(service, found):
                continue  # its Pods lack the named ports
            if any(each.is_ready and self._is_in(service.vpc, each) for each in found.endpoints or ()):
                return True
        return False

    def _is_in(self, vpc: str, backend: Endpoint) -> bool:
        """Return False if the backend is a Pod in a Subnet of another Vpc than `vpc`, and otherwise True,
        also if its Pod or Subnet is unknown.

        Kubernetes lists all Pods that the Service selects, whatever their Vpc.
        """
        target = backend.target_ref
        is_pod = target is not None and target.kind == "Pod"
        pod = self.objects.get(Pod, target.name, target.namespace) if target and is_pod else None
        subnet = self.objects.get(Subnet, pod.subnet) if pod else None
        return subnet is None or subnet.spec.vpc == vpc


def _own_pod(service: Service, backend: Endpoint) -> str:
    """Return the name of the backend's Pod; "" if it is no Pod of the Service's namespace."""
    target = backend.target_ref
    if target is None or target.kind != "Pod" or target.namespace not in ("", service.namespace):
        return ""
    return target.name if len(target.name) in _NAME_LENGTHS else ""


def _unreachable_ports(service: Service) -> str:
    """Return a message about the ports of an unsupported protocol; "" if there are none."""
    ports = [
        f"{port.port}/{port.protocol}" for port in service.spec.ports if not policy.is_carried(port.protocol)
    ]
    if not ports:
        return ""
    return f"{service} cannot be reached at {', '.join(ports)}: only TCP and UDP are supported"


def _has_ingress(endpoint: VpcEndpoint) -> bool:
    return endpoint.spec.ingress and endpoint.spec.vpc == DEFAULT_VPC


def _refused(reason: str, message: str) -> Condition:
    return condition("ServiceAccepted", False, reason, message)


def _service(endpoint: VpcEndpoint) -> Key:
    return Key("Service", endpoint.spec.service.name, endpoint.spec.service.namespace)
