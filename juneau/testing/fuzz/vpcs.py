"""The VPCs in which a fuzzed service runs. Further ones are copies of the first, with the same addresses."""

from __future__ import annotations

import asyncio
import uuid
from collections.abc import Callable
from dataclasses import replace
from ipaddress import IPv4Address
from typing import Final

from juneau.model.cluster import Settings, Subnet
from juneau.testing.network import Host
from juneau.testing.services import ServiceNetwork
from juneau.testing.services.network import FIRST_POD

_FIRST_NAME: Final = "fuzz"
_FIRST_ID: Final = 1
_SECOND_NAME: Final = "second"
_UNUSED_ID: Final = 999


def uid_of(name: str) -> str:
    """Return a uid that is the same with each seed, so that what a service derives from it is compared."""
    return str(uuid.uuid5(uuid.NAMESPACE_OID, name))


class Vpcs:
    def __init__(
        self,
        net: ServiceNetwork,
        settings: Settings,
        address_of: Callable[[Subnet], IPv4Address | None],
        is_served: Callable[[str], bool],
        start_s: float,
        *,
        renames_first: bool,
    ) -> None:
        """Create the first VPC with `settings`, unless the user's `setup` has created one.

        `address_of` returns the service's address in a Subnet. `is_served` says whether it listens in a VPC,
        for which it gets `start_s`. With `renames_first`, the new VPC has an unusual name, id and uid.
        """
        self.net = net
        self._address_of = address_of
        self._is_served = is_served
        self._start_s = start_s

        self._is_renamed = renames_first and not net.view.vpcs
        if self._is_renamed:
            net.vpc("unused", vpc_id=_UNUSED_ID, settings=settings)
        elif not net.view.vpcs:
            net.vpc(_FIRST_NAME, vpc_id=_FIRST_ID, settings=settings)

        self.first = next(iter(net.view.vpcs.values()))
        self._subnets = list(net.view.subnets_by_vpc[self.first.name].values())
        self._taken = {pod.ip for pod in net.view.pods.values()}

    def second_name(self) -> str:
        """Return the name of a further VPC of `setup` that has the service, or else a name for `add`."""
        names: list[str] = list(self.net.view.vpcs)
        for name in names:
            if name != self.first.name and self.net.view.subnets_by_vpc.get(name) and self._is_served(name):
                return name

        name = _SECOND_NAME
        while name in names:
            name += "-vpc"
        return name

    def address_in(self, vpc: str) -> str:
        return str(self._address_of(self._subnet_of(vpc)))

    def _subnet_of(self, vpc: str) -> Subnet:
        return next(iter(self.net.view.subnets_by_vpc[vpc].values()))

    async def add(self, name: str) -> None:
        """Create a copy of the first VPC, unless a VPC has this name, and wait for the service in it."""
        view = self.net.view
        if name in view.vpcs:
            return

        vpc_id = _FIRST_ID + 1
        while vpc_id in view.vpc_by_id:
            vpc_id += 1
        last_vni = max((subnet.vni for subnet in view.subnets.values()), default=0)
        subnets = [replace(subnet, vni=last_vni + n) for n, subnet in enumerate(self._subnets_for(name), 1)]
        await self._create(name, vpc_id, subnets, self.first.settings)

    async def replace_first(self) -> str:
        """Delete the first VPC, and create one with its usual name and ids. Return that name."""
        if self._is_renamed:
            self.net.delete_vpc(self.first.name)
            await self._create(_FIRST_NAME, _FIRST_ID, self._subnets_for(_FIRST_NAME), self.first.settings)
            return _FIRST_NAME

        # The new VPC is another tenant's, and settings may name a tenant's account at an upstream server.
        # So it gets those of the second VPC, if `setup` has created one.
        settings = self.first.settings
        subnets = self._subnets
        second = self.net.view.vpcs.get(self.second_name())
        if second is not None:
            settings = second.settings
            subnets = [replace(subnet, settings=self._subnet_of(second.name).settings) for subnet in subnets]

        self.net.delete_vpc(self.first.name)
        await self._create(self.first.name, self.first.vpc_id, subnets, settings)
        return self.first.name

    def _subnets_for(self, vpc: str) -> list[Subnet]:
        numbered = enumerate(self._subnets, 1)
        return [replace(subnet, name=f"{vpc}-subnet-{number}", vpc=vpc) for number, subnet in numbered]

    async def _create(self, name: str, vpc_id: int, subnets: list[Subnet], settings: Settings) -> None:
        delay_s = 0.001
        await asyncio.sleep(delay_s)  # a deleted VPC of this name stops listening first
        vpc = replace(
            self.first, name=name, vpc_id=vpc_id, uid=uid_of(name), original_uid="", settings=settings
        )
        self.net.put(vpc, *subnets)

        while delay_s < self._start_s:
            await asyncio.sleep(delay_s)
            if self._is_served(name):
                return
            delay_s *= 2
        raise ConnectionRefusedError(f"the service does not start in the further VPC {name!r}")

    def add_pod(self, vpc: str, name: str, namespace: str, uid: str, address_number: int = 0) -> Host:
        """Add a Pod whose ServiceAccount is named as its namespace. In VPCs with the same CIDR, Pods with the
        same `address_number` get the same address.
        """
        subnet = self._subnet_of(vpc)
        taken = {*self._taken, self._address_of(subnet)}
        offsets = range(FIRST_POD, FIRST_POD + len(taken) + address_number + 1)
        addresses = [subnet.cidr.network_address + offset for offset in offsets]
        address = [ip for ip in addresses if ip not in taken][address_number]

        pod = self.net.pod(vpc, str(address), name=name, namespace=namespace, service_account=namespace)
        identity = self.net.identities[pod]
        assert identity is not None
        self.net.identities[pod] = replace(identity, uid=uid)
        return pod

    def remove_pod(self, pod: Host) -> None:
        identity = self.net.identities[pod]
        assert identity is not None
        self.net.remove(self.net.view.pods[identity.namespace, identity.name])
