"""The settings of one service in each Subnet."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from operator import is_
from typing import TYPE_CHECKING, Any, Final

from juneau.model.cluster import ClusterView, Subnet, Vpc
from juneau.model.ids import TenantId

if TYPE_CHECKING:
    from juneau.model.virtual_service_settings import ServiceSettings

_NONE: Final[Mapping[str, Any]] = {}


class SettingsReader:
    """Reads one service's settings from the cluster's objects when they are first needed, and caches them."""

    def __init__(
        self, service: str, model: type[ServiceSettings] | None, view: Callable[[], ClusterView]
    ) -> None:
        """Create a reader for the service of this name. `model` is its class of settings, or None if
        operators can only enable and disable it.
        """
        self._service = service
        self._model = model
        self._view = view
        self._default: ServiceSettings | None = None
        self._known: dict[int, ServiceSettings] = {}
        """A cache of the settings that were looked up since the cluster last changed, by Subnet id."""
        self._parsed: dict[int, tuple[tuple[object, ...], ServiceSettings]] = {}
        """The parsed settings by Subnet id, each with the objects that they were read from. So a change of
        other objects does not parse them again.
        """

    def forget(self) -> None:
        """Invalidate the cached settings, because the cluster has changed."""
        self._known.clear()
        subnets = self._view().subnet_by_vni
        if len(self._parsed) > 2 * len(subnets):
            self._parsed = {vni: each for vni, each in self._parsed.items() if vni in subnets}

    def of(self, tenant: TenantId | Vpc) -> ServiceSettings:
        """Return the settings for the tenant's Subnet, combined from those of its VPC and its own. Raise
        InvalidSettings if they are invalid, and KeyError if the Subnet was deleted.
        """
        if isinstance(tenant, Vpc):
            return self._of_vpc(tenant)
        found = self._known.get(tenant.subnet_id)
        return self._at(self._view().subnet_by_vni[tenant.subnet_id]) if found is None else found

    def _of_vpc(self, vpc: Vpc) -> ServiceSettings:
        from juneau.model.virtual_service_settings import ServiceSettings, read

        view = self._view()
        current = view.vpcs.get(vpc.name)
        if current is not None and current.is_same(vpc):  # a deleted VPC keeps its last settings
            vpc = current
        fields = vpc.settings.get(self._service, _NONE)
        return read(self._model or ServiceSettings, fields, _NONE, ignore_unknown=True, tenancy=view.tenancy)

    def _at(self, subnet: Subnet) -> ServiceSettings:
        from juneau.model.virtual_service_settings import ServiceSettings, read

        levels = self._levels(subnet)
        tenancy = self._view().tenancy
        earlier = self._parsed.get(subnet.vni)
        if not any(levels):
            if self._default is None:
                self._default = (self._model or ServiceSettings)()
            found = self._default
            self._parsed.pop(subnet.vni, None)
        elif earlier and all(map(is_, earlier[0], (*levels, tenancy))):
            found = earlier[1]
        else:
            found = read(self._model or ServiceSettings, *levels, ignore_unknown=True, tenancy=tenancy)
            self._parsed[subnet.vni] = (*levels, tenancy), found
        self._known[subnet.vni] = found
        return found

    def is_enabled(self, subnet: Subnet) -> bool:
        """Return whether the service's settings enable it in this Subnet. Raises InvalidSettings if those of
        the Subnet or its VPC are invalid.
        """
        if self._model is None and not any(self._levels(subnet)):
            return True  # without pydantic, which takes 11 MiB of memory and 0.2 s
        return (self._known.get(subnet.vni) or self._at(subnet)).enabled

    def _levels(self, subnet: Subnet) -> tuple[Mapping[str, Any], Mapping[str, Any]]:
        vpc = self._view().vpcs.get(subnet.vpc)
        of_vpc = vpc.settings.get(self._service, _NONE) if vpc else _NONE
        return of_vpc, subnet.settings.get(self._service, _NONE)
