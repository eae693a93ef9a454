"""Reconciles DNSZones and DNSRecords: their readiness, and the addresses of each record."""

from __future__ import annotations

from collections.abc import Iterator

from juneau.control.api.admission.private_dns import check_full_name
from juneau.control.api.conversion import dns_name_conflicts
from juneau.control.api.resources import (
    Condition,
    DNSRecord,
    DNSZone,
    Key,
    NetworkInterface,
    Pod,
    Resource,
    Vpc,
    VpcEndpoint,
)
from juneau.control.controllers.base import Controller, ready


class DNSZoneController(Controller[DNSZone]):
    kind = DNSZone

    def related(self, changed: Resource) -> Iterator[Key | Resource]:
        match changed:
            case Vpc():
                yield from self.objects.referring(DNSZone, changed)
            case DNSZone():
                yield from self.objects.named(DNSZone, changed.spec.vpc, changed.spec.domain)

    async def reconcile(self, zone: DNSZone) -> None:
        await self.report(zone, self._state(zone))

    def _state(self, zone: DNSZone) -> Condition:
        missing = self.missing(Key("Vpc", zone.spec.vpc))
        if missing:
            return missing
        older = dns_name_conflicts.older_zone(self.objects, zone)
        if older:
            text = f"{older} has the domain {zone.spec.domain} too and is older: delete one of the two"
            return ready(False, "DuplicateZone", text)
        return ready(True, "Ready")


class DNSRecordController(Controller[DNSRecord]):
    kind = DNSRecord
    last = True

    def ignores(self, old: Resource | None, new: Resource | None) -> bool:
        if isinstance(old, Pod) and isinstance(new, Pod) and _is_listed(old) == _is_listed(new):
            return not _is_listed(new) or old.metadata.labels == new.metadata.labels
        changed = new or old
        is_update = old is not None and new is not None
        return isinstance(changed, Pod) and not is_update and not _is_listed(changed)

    def related(self, changed: Resource) -> Iterator[Key | Resource]:
        match changed:
            case DNSZone() | VpcEndpoint():
                yield from self.objects.referring(DNSRecord, changed)
            case DNSRecord():
                yield from self.objects.named(DNSRecord, changed.spec.zone, changed.spec.name)
            case NetworkInterface():
                yield from self.objects.referring(DNSRecord, changed)
                pod = self.objects.get(Pod, changed.spec.pod_ref.name, changed.namespace)
                if pod is not None and _is_listed(pod):
                    yield from self.objects.selecting(pod)
            case Pod():
                yield from self.objects.selecting(changed)

    async def reconcile(self, record: DNSRecord) -> None:
        try:
            found = await dns_name_conflicts.resolve_record(self.objects, record, self._vpc(record))
        except dns_name_conflicts.UnusableRecord as error:
            await self.report(record, ready(False, error.reason, str(error)), addresses=())
        else:
            await self.report(record, ready(True, "Ready"), addresses=tuple(map(str, found)))

    def _vpc(self, record: DNSRecord) -> str:
        """Return the name of the Vpc of the record's zone. Raise UnusableRecord if the zone is missing or not
        ready, if the full name is invalid, or if an older record has the same name.
        """
        name = record.spec.zone
        zone = self.objects.get(DNSZone, name)
        if zone is None:
            raise dns_name_conflicts.UnusableRecord(
                "ZoneNotFound", f"DNSZone {name} does not exist: create it"
            )
        if zone.is_deleted or not zone.status.is_true("Ready"):
            raise dns_name_conflicts.UnusableRecord(
                "ZoneNotReady", f"DNSZone {name} is not ready: see its conditions"
            )
        # Admission skips this check if the record was created before its zone.
        for refusal in check_full_name(self.objects, record, self.installation):
            raise dns_name_conflicts.UnusableRecord("InvalidName", refusal.message)
        older = dns_name_conflicts.older_record(self.objects, record)
        if older:
            text = f"{older} has the name {record.spec.name} too and is older: delete one of the two"
            raise dns_name_conflicts.UnusableRecord("DuplicateRecord", text)
        return zone.spec.vpc


def _is_listed(pod: Pod) -> bool:
    """Return whether DNSRecords that select the Pod list its address, which they do while it is ready and not
    being deleted.
    """
    return pod.is_ready and not pod.is_deleted
