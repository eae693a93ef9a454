"""Reconciles Vpcs: allocates the id and the caller range, creates the main RouteTable and endpoint pool.

A caller range is a CIDR that belongs to one Vpc. Its Pods get their source addresses, the caller addresses,
from it when they call a Service of another Vpc that asks for this, so that the backends can tell Vpcs apart.
"""

from __future__ import annotations

import secrets
from collections.abc import Iterator
from ipaddress import IPv4Network
from typing import Any, Final

from juneau.control.api import generated_names
from juneau.control.api.admission import tenancy, vpc_api_server_address
from juneau.control.api.conversion import caller_ranges, storage_keys
from juneau.control.api.conversion.recorded_addresses import ADDRESS_KEPT
from juneau.control.api.graph.deletion_protection import blocking_users
from juneau.control.api.ipam.pool_allocation_order import PoolValues, endpoint_range
from juneau.control.api.resources import (
    AllocationLease,
    AllocationPool,
    AllocationPoolSpec,
    Condition,
    Key,
    ObjectMeta,
    Resource,
    RouteTable,
    RouteTableSpec,
    Service,
    ServiceNATAttachment,
    Subnet,
    Vpc,
    VpcEndpoint,
    now,
)
from juneau.control.api.resources.vpc import ADDRESSES_AVAILABLE, CALLER_RANGE
from juneau.control.controllers.base import Controller, claimed_id, condition, pending_message, ready
from juneau.model.cluster import DEFAULT_VPC
from juneau.model.ids import DEFAULT_VPC_ID

_API_SERVER: Final = "APIServerReachable"
_RETRY_S: Final = 600.0
"""The seconds after which a Vpc that waits for a caller range tries again. No event says when the reuse delay
of a range ends.
"""


class VpcController(Controller[Vpc]):
    kind = Vpc
    works_while_deleted = True

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        self._providers: set[str] = set()
        """The names of the Vpcs, other than `default`, that let their Services use caller addresses. While
        there is one, other Vpcs that call across Vpcs need a caller range.
        """

    def related(self, changed: Resource) -> Iterator[Key | Resource]:
        """Yield the Vpcs to reconcile after a change of another object."""
        match changed:
            case Vpc():
                yield from self._on_provider_change(changed.name)
            case AllocationLease() if caller_ranges.is_lease(changed):
                yield Key("Vpc", caller_ranges.vpc_name(changed))
            case Subnet():  # it may be a Vpc's natSourceSubnet
                yield from self.objects.referring(Vpc, changed)
            case Service() if changed.is_api_server:
                yield from (vpc for vpc in self.objects.all(Vpc) if vpc.spec.api_server)
            case RouteTable():
                yield Key("Vpc", changed.name)  # the main table, or another that has its name
            case VpcEndpoint():  # it may have been the last user of a pool that is no longer wanted
                vpc = self.objects.get(Vpc, changed.spec.vpc)
                if vpc is not None and vpc.spec.endpoint_pool is None:
                    yield vpc

    def _on_provider_change(self, name: str) -> Iterator[Vpc]:
        """Note whether the Vpc `name` allows caller addresses. If it has just begun to, yield the Vpcs that
        now need a caller range.
        """
        vpc = self.objects.get(Vpc, name)
        if vpc is None or not vpc.spec.caller_addresses or name == DEFAULT_VPC:
            self._providers.discard(name)
        elif name not in self._providers:
            self._providers.add(name)
            without_range = (other for other in self.objects.all(Vpc) if not other.status.caller_ranges)
            yield from filter(self._needs_caller_range, without_range)

    async def reconcile(self, vpc: Vpc) -> None:
        """Give the Vpc its id, main RouteTable, endpoint pool and caller range, and report its status."""
        if vpc.name == DEFAULT_VPC:
            claim = None
            vpc_id = DEFAULT_VPC_ID
        else:
            claim = await self.ensure_claim(vpc, generated_names.VPC_IDS, "status.vpcID")
            vpc_id = claimed_id(claim)
        table = await self._ensure_main_table(vpc)
        await self._ensure_endpoint_pool(vpc)
        caller_range = await self._ensure_caller_range(vpc)

        if not vpc_id:
            readiness = ready(False, "NotReady", pending_message(claim))
        elif problem := self._why_not_ready(vpc, table):
            readiness = problem
        else:
            readiness = ready(True, "ReconcileSucceeded", self._snat_shortage_message(vpc))

        # `report` keeps a condition that it is not given, so remove those of features that are now off.
        new_conditions = [readiness]
        obsolete_types = set()
        if vpc.spec.api_server:
            new_conditions.append(self._api_server_condition(vpc))
        else:
            obsolete_types.add(_API_SERVER)
        addresses = vpc.status.addresses
        if vpc.spec.endpoint_pool is None:
            obsolete_types.add(ADDRESSES_AVAILABLE)
            addresses = None

        await self.report(
            vpc,
            *new_conditions,
            *self._caller_range_conditions(vpc, caller_range),
            conditions=tuple(old for old in vpc.status.conditions if old.type not in obsolete_types),
            addresses=addresses,
            vpc_id=vpc_id,
            main_route_table=table.name if table else "",
            restricted=tenancy.is_restricted(vpc, self.installation.tenancy),
            caller_ranges=(caller_range,) if caller_range else (),
        )
        if caller_range is not None:
            await self.record_addresses(vpc.key, caller_ranges.annotation_value(vpc, caller_range))

        # Record the key under which services store the Vpc's data, so that a restored Vpc has the same key.
        # Vpc `default` has no services, and a restore never creates it.
        if vpc.name != DEFAULT_VPC:
            await self.annotate(vpc.key, storage_keys.annotation_of(vpc))

    def _needs_caller_range(self, vpc: Vpc) -> bool:
        """Return whether the Vpc needs a caller range: it has `spec.service.consume` or an endpoint pool, and
        some other Vpc lets its Services use caller addresses. Vpc `default` and one that is being deleted
        need none.

        The result does not depend on Services: teams write those, and must not be able to use up the ranges.
        """
        calls_others = vpc.spec.consume or vpc.spec.endpoint_pool is not None
        has_provider = any(name != vpc.name for name in self._providers)
        return calls_others and has_provider and vpc.name != DEFAULT_VPC and not vpc.is_deleted

    async def _ensure_caller_range(self, vpc: Vpc) -> IPv4Network | None:
        """Return the Vpc's range of caller addresses, and create an AllocationLease for it if it has none.

        A Vpc keeps its range, or gets its earlier one back if that is free, even if it needs none now.
        Otherwise it gets a new one, or None if it needs none or none is free.
        """
        lease = caller_ranges.lease_of(self.objects, vpc)
        if lease is not None:
            return caller_ranges.range_in(lease)
        cidr = caller_ranges.earlier_range(vpc)
        is_earlier_range_free = cidr is not None and caller_ranges.lease_at(self.objects, cidr) is None
        if not is_earlier_range_free:
            cidr = await self._find_free_range() if self._needs_caller_range(vpc) else None
        if cidr is not None:
            await self._create(caller_ranges.new_lease(vpc, cidr))
        return cidr

    async def _find_free_range(self) -> IPv4Network | None:
        """Return a caller range that was never used. It is chosen at random, because a restored backup does
        not know the ranges that were allocated later.

        If there is none, delete the lease that was released the longest ago, provided that its reuse delay is
        over, and return its range. Otherwise return None.
        """
        cidr = caller_ranges.find_never_used_range(self.objects, self.installation, secrets.randbits(32))
        if cidr is not None:
            return cidr
        released_lease = caller_ranges.find_longest_released_lease(self.objects, self.installation, now())
        if released_lease is None:
            return None
        await self.delete(released_lease)
        return caller_ranges.range_in(released_lease)

    def _caller_range_conditions(self, vpc: Vpc, cidr: IPv4Network | None) -> Iterator[Condition]:
        """Yield a False condition if the Vpc needs a caller range and `cidr` is None, and another if its
        range has ever changed.
        """
        if cidr is None and self._needs_caller_range(vpc):
            self.requeue_after(vpc.key, _RETRY_S)  # no event says when the reuse delay of a range ends
            text = (
                f"all ranges of {self.installation.caller_pool} are in use, or were until less than a day"
                " ago, so Pods cannot call Services with caller addresses: enlarge the chart's callerPool"
            )
            yield condition(CALLER_RANGE, False, "Exhausted", text)

        earlier_range = caller_ranges.earlier_range(vpc)
        if earlier_range not in (None, cidr):
            text = (
                f"the caller range was {earlier_range}, which another Vpc has had since: update your backends"
            )
            yield condition(ADDRESS_KEPT, False, "AddressChanged", text)
            return
        earlier_change = vpc.status.condition(ADDRESS_KEPT)
        if earlier_change:  # `report` would remove this condition unless it is passed again
            yield earlier_change

    def _api_server_condition(self, vpc: Vpc) -> Condition:
        """Return the condition that says whether the Vpc's Pods can call the Kubernetes API server."""
        conflict = vpc_api_server_address.find_api_server_conflict(self.objects, vpc, self.installation)
        if conflict:
            return condition(_API_SERVER, False, "AddressInUse", conflict.message)
        service = self.objects.at(vpc_api_server_address.SERVICE)
        if not isinstance(service, Service) or not service.has_cluster_ip:
            text = f"{vpc_api_server_address.SERVICE} does not exist, or has no IPv4 ClusterIP"
            return condition(_API_SERVER, False, "ServiceNotFound", text)
        return condition(_API_SERVER, True, "Routed", f"Pods call it at {service.spec.cluster_ip}")

    async def _ensure_main_table(self, vpc: Vpc) -> RouteTable | None:
        """Create the Vpc's main RouteTable, and return it. Return None if another table has its name."""
        existing = self.objects.get(RouteTable, vpc.name)
        if existing is not None and existing.spec.vpc != vpc.name:
            return None
        spec = RouteTableSpec(vpc=vpc.name)  # the routes are the user's
        return await self.ensure_owned(vpc, RouteTable(metadata=ObjectMeta(name=vpc.name), spec=spec))

    async def _ensure_endpoint_pool(self, vpc: Vpc) -> None:
        """Create or update the AllocationPool for the Vpc's `endpointPool`. If the Vpc no longer has that
        field, delete the pool once nothing uses it.
        """
        name = generated_names.endpoint_pool(vpc.name)
        pool_settings = vpc.spec.endpoint_pool
        if pool_settings is not None:
            spec = AllocationPoolSpec(type="ip", ip=endpoint_range(pool_settings.cidrs))
            await self.ensure_owned(vpc, AllocationPool(metadata=ObjectMeta(name=name), spec=spec))
            return
        old_pool = self.objects.get(AllocationPool, name)
        if old_pool is not None and not any(blocking_users(self.objects, old_pool)):
            await self.delete(old_pool)

    def _snat_shortage_message(self, vpc: Vpc) -> str:
        """Return a message if the Vpc's natSourceSubnet is too small to give each node a SNAT address, and
        otherwise "".
        """
        subnet_name = vpc.spec.nat_source_subnet
        if not subnet_name or vpc.name == DEFAULT_VPC:  # in Vpc `default`, nodes use their own addresses
            return ""
        pool = self.objects.get(AllocationPool, generated_names.subnet_pool(subnet_name))
        if pool is None:
            return ""

        node_count = self.objects.count_referring(ServiceNATAttachment, vpc)
        capacity = PoolValues(pool.spec).capacity
        if node_count <= capacity:
            return ""
        return (
            f"Subnet {subnet_name} has {capacity} addresses for {node_count} nodes, so some nodes cannot "
            "call its Services for other Vpcs: name a larger Subnet in spec.service.provider.natSourceSubnet"
        )

    def _why_not_ready(self, vpc: Vpc, table: RouteTable | None) -> Condition | None:
        """Return a False Ready condition if the Vpc's main `table` or its natSourceSubnet is unusable, or
        None.
        """
        if table is None:  # another table has the name that the main table needs
            other_table = self.objects.get(RouteTable, vpc.name)
            if other_table and other_table.spec.vpc != vpc.name:
                owner = f"Vpc {other_table.spec.vpc}"
            else:
                owner = "an earlier Vpc"
            hint = "delete it, because the main table needs this name"
            return ready(False, "MainRouteTableMissing", f"RouteTable {vpc.name} belongs to {owner}: {hint}")
        if not table.status.is_true("Ready"):
            text = f"RouteTable {vpc.name} is not ready: see its conditions"
            return ready(False, "MainRouteTableNotReady", text)

        subnet_name = vpc.spec.nat_source_subnet
        subnet = self.objects.get(Subnet, subnet_name) if subnet_name else None
        if subnet_name and subnet is None:
            hint = "create it, or name another in spec.service.provider.natSourceSubnet"
            return ready(False, "ProviderSubnetMissing", f"Subnet {subnet_name} does not exist: {hint}")
        if subnet is not None and subnet.spec.vpc != vpc.name:
            hint = f"name a Subnet of Vpc {vpc.name} in spec.service.provider.natSourceSubnet"
            text = f"Subnet {subnet_name} is in Vpc {subnet.spec.vpc}: {hint}"
            return ready(False, "ProviderSubnetForeign", text)
        return None
