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
        """Yield the zones to reconcile after a change of another object."""
        match changed:
            case Vpc():
                yield from self.objects.referring(DNSZone, changed)
            case DNSZone():  # of the zones with one domain, only the oldest is ready
                yield from self.objects.named(DNSZone, changed.spec.vpc, changed.spec.domain)

    async def reconcile(self, zone: DNSZone) -> None:
        await self.report(zone, self._ready_condition(zone))

    def _ready_condition(self, zone: DNSZone) -> Condition:
        """Return the zone's Ready condition. It is False if the zone's Vpc is missing, or if an older zone of
        that Vpc has the same domain.
        """
        missing = self.missing_object_condition(Key("Vpc", zone.spec.vpc))
        if missing:
            return missing
        older_zone = dns_name_conflicts.older_zone(self.objects, zone)
        if older_zone:
            text = f"{older_zone} has the domain {zone.spec.domain} too and is older: delete one of the two"
            return ready(False, "DuplicateZone", text)
        return ready(True, "Ready")


class DNSRecordController(Controller[DNSRecord]):
    kind = DNSRecord
    is_low_priority = True

    def ignores(self, old: Resource | None, new: Resource | None) -> bool:
        """Return True for a change of a Pod that cannot alter the addresses of any record.

        Records list the address of a Pod only while the Pod is ready and not being deleted.
        """
        if isinstance(old, Pod) and isinstance(new, Pod):
            if _is_listed(old) != _is_listed(new):
                return False
            # The labels decide which records select the Pod, but that matters only while it is listed.
            return not _is_listed(new) or old.metadata.labels == new.metadata.labels

        created_or_deleted = new or old
        return isinstance(created_or_deleted, Pod) and not _is_listed(created_or_deleted)

    def related(self, changed: Resource) -> Iterator[Key | Resource]:
        """Yield the records to reconcile after a change of another object."""
        match changed:
            case DNSZone() | VpcEndpoint():
                yield from self.objects.referring(DNSRecord, changed)
            case DNSRecord():  # of the records with one name, only the oldest is ready
                yield from self.objects.named(DNSRecord, changed.spec.zone, changed.spec.name)
            case NetworkInterface():
                yield from self.objects.referring(DNSRecord, changed)
                # A record that selects the interface's Pod lists the interface's address too.
                pod = self.objects.get(Pod, changed.spec.pod_ref.name, changed.namespace)
                if pod is not None and _is_listed(pod):
                    yield from self.objects.selecting(pod)
            case Pod():
                yield from self.objects.selecting(changed)

    async def reconcile(self, record: DNSRecord) -> None:
        """Write the record's addresses into its status, or else the reason why it has none."""
        try:
            vpc_name = self._vpc_of_usable_record(record)
            addresses = await dns_name_conflicts.resolve_record(self.objects, record, vpc_name)
        except dns_name_conflicts.UnusableRecord as error:
            await self.report(record, ready(False, error.reason, str(error)), addresses=())
        else:
            await self.report(record, ready(True, "Ready"), addresses=tuple(map(str, addresses)))

    def _vpc_of_usable_record(self, record: DNSRecord) -> str:
        """Return the name of the Vpc of the record's zone. Raise UnusableRecord if the zone is missing or not
        ready, if the full name is invalid, or if an older record has the same name.
        """
        zone_name = record.spec.zone
        zone = self.objects.get(DNSZone, zone_name)
        if zone is None:
            raise dns_name_conflicts.UnusableRecord(
                "ZoneNotFound", f"DNSZone {zone_name} does not exist: create it"
            )
        if zone.is_deleted or not zone.status.is_true("Ready"):
            raise dns_name_conflicts.UnusableRecord(
                "ZoneNotReady", f"DNSZone {zone_name} is not ready: see its conditions"
            )
        # Admission skips this check if the record was created before its zone.
        for refusal in check_full_name(self.objects, record, self.installation):
            raise dns_name_conflicts.UnusableRecord("InvalidName", refusal.message)
        older_record = dns_name_conflicts.older_record(self.objects, record)
        if older_record:
            text = f"{older_record} has the name {record.spec.name} too and is older: delete one of the two"
            raise dns_name_conflicts.UnusableRecord("DuplicateRecord", text)
        return zone.spec.vpc


def _is_listed(pod: Pod) -> bool:
    """Return whether DNSRecords that select the Pod list its address, which they do while it is ready and not
    being deleted.
    """
    return pod.is_ready and not pod.is_deleted
