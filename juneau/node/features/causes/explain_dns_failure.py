"""Resolves a name with the data from which DNS answers, or explains the failure. It queries no server."""

from __future__ import annotations

from collections.abc import Iterator
from ipaddress import IPv4Address
from random import Random
from typing import Final

from juneau.control.api.manifest.manifest_errors import did_you_mean
from juneau.control.api.resources import Key
from juneau.model.cluster import ClusterView, Pod, Service
from juneau.model.dns_aliases import aliases_of
from juneau.node.features.causes import Cause, Reason, explain_domain_denial, explain_service_failure
from juneau.services.built_in.dns import names
from juneau.services.built_in.dns.local_names import LocalNames
from juneau.services.built_in.dns.message import Answer, Rcode, Type

_NDOTS: Final = 5
_MOST_ALIASES: Final = 8
_ASK: Final = "trace asks no DNS server: give the address that juneau dns query finds"


class NameResolver:
    """Resolves names as a Pod with the usual search list does."""

    def __init__(self, view: ClusterView, pod: Pod, port: int = 0) -> None:
        """`port` is the port to which the Pod connects, or 0 for a ping."""
        self._port = port
        self._view = view
        self._pod = pod
        self._vpc = view.vpcs[pod.vpc]
        self._local = LocalNames(view, domain=view.domain, ttl=0, serial=0, rng=Random())
        self._subnet = view.subnets[pod.subnet]
        self._service_aliases = aliases_of(self._vpc.settings, self._subnet.settings)

    def resolve(self, name: str) -> IPv4Address | Cause:
        """Return the name's address, or why it has none. Raises ValueError if it is not a valid DNS name."""
        name = name.lower()
        names.encode(name)
        for full in self._candidates(name):
            found = self._address(full)
            if found:
                return found
        return self._why_not(name)

    def _candidates(self, name: str) -> Iterator[str]:
        domain = self._view.domain
        searches = (
            () if name.endswith(".") else (f"{self._pod.namespace}.svc.{domain}", f"svc.{domain}", domain)
        )
        longer = [f"{name}.{each}" for each in searches]
        for full in [*longer, name] if name.count(".") < _NDOTS else [name, *longer]:
            try:
                names.encode(full)
            except ValueError:  # too long with this suffix
                continue
            yield full.rstrip(".")

    def _answer(self, name: str) -> Answer | None:
        """Return the resolver's own answer to an A query, or None if it would forward the query upstream."""
        found = self._local.find(names.encode(name), Type.A, self._vpc, self._subnet.dns)
        return found[1] if found else None

    def _address(self, name: str) -> IPv4Address | Cause | None:
        """Return a full name's address, None if it has none, or a Cause if it is an alias that does not
        resolve.
        """
        target = name
        for _ in range(_MOST_ALIASES):
            answer = self._answer(target)
            if answer is None and target in self._service_aliases:
                return self._address_of_aliased_service(target)
            if answer is None or not answer.answers:
                if target == name:
                    return None
                cause = self._why_not(f"{target}.")
                return cause._replace(text=f"{name} is an alias of {target}: {cause.text}")
            if answer.answers[0].rtype == Type.A:
                return IPv4Address(answer.answers[0].data)
            target = names.text(answer.answers[0].data).rstrip(".")
        return Cause(f"{name} has too long a CNAME chain", "correct the Services of type ExternalName")

    def _address_of_aliased_service(self, name: str) -> IPv4Address | Cause:
        service = self._service_aliases[name]
        address = self._subnet.address_of(service)
        if address is None:
            text = (
                f"{name} is an alias of service {service}, which does not run in Subnet {self._subnet.name}"
            )
            return Cause(text, "enable the service in spec.virtualServices, or remove the alias")
        return address

    def _why_not(self, written: str) -> Cause:
        name = written.rstrip(".")
        view = self._view
        endpoint = self._local.endpoint_of(names.encode(name), self._vpc)
        if endpoint is not None and not endpoint.accepted:
            return explain_service_failure.not_accepted(endpoint)

        # The name may mean an existing Service, with one of the Pod's search domains.
        labels = (self._labels(full) for full in self._candidates(written))
        of_services = [each for each in labels if each]
        for *host, service_name, namespace in of_services:
            service = view.services.get((namespace, service_name))
            if service:
                return self._of_service(service, ".".join(host))

        # It may be in a private zone. The cluster's domain takes precedence over those.
        answer = self._answer(name)
        wire = names.encode(name)
        zone = self._local.private.zone_of(wire, self._vpc)
        if answer is not None and zone is not None and not self._local.zone.contains(wire):
            return self._of_zone(name, Key("DNSZone", zone.zone), answer)

        # With a search domain, `example.com` looks like a Service too. So report a missing Service only for a
        # name that cannot be an outside one.
        is_local = answer is not None or "." not in written or name.endswith(".svc")
        for *host, service_name, namespace in of_services:
            if is_local and not host and service_name == name.partition(".")[0]:
                advice = "for a Service of another namespace, write NAME.NAMESPACE"
                return Cause(f"there is no Service {namespace}/{service_name}", advice)
        if answer is not None:
            return Cause(f"{name} has no address", "check its spelling")

        # Only an upstream server could know the name.
        denied = explain_domain_denial.of_name(view, self._subnet, name, self._port)
        return denied or Cause(f"no Service, VpcEndpoint or DNSZone has the name {name}", _ASK)

    def _labels(self, full: str) -> list[str]:
        """Return the labels of the name `full` before `.svc.CLUSTER_DOMAIN`, or [] if it lacks that suffix or
        has fewer than two labels (Service and namespace) before it.
        """
        left = full.removesuffix(f".svc.{self._view.domain}")
        return left.split(".") if left != full and "." in left else []

    def _of_zone(self, name: str, key: Key, answer: Answer) -> Cause:
        if answer.rcode == Rcode.SERVFAIL:
            text = f"{key}, or its DNSRecord for {name}, is not ready"
            return Cause(text, "juneau get dnszones,dnsrecords shows which one")
        return Cause(f"{key} has no address for {name}", "juneau get dnsrecords shows its names")

    def _of_service(self, service: Service, host: str) -> Cause:
        key = explain_service_failure.key_of(service)
        vpc = self._vpc.name
        is_headless = service.cluster_ip is None and not service.external_name
        if host and service.external_name:
            return Cause(f"{key} is of type ExternalName, so it has no names for Pods", f"leave out {host}")
        if host and not is_headless and service.vpc != vpc:
            text = f"{key} belongs to Vpc {service.vpc}, so the names of its Pods resolve only there"
            return Cause(text, f"leave out {host}")
        if is_headless and service.vpc != vpc:
            text = f"{key} is headless and belongs to Vpc {service.vpc}, so only Pods there can resolve it"
            return Cause(text, "use a Service with a ClusterIP", Reason.DENIED, key)
        found = explain_service_failure.denied(self._view, service, vpc)
        if found:
            return found
        if service.external_name:
            return Cause(f"the externalName of {key} is no valid name", "correct it")
        known = sorted({each.label for each in self._local.zone.endpoints(service)})
        if known:
            return Cause(f"no ready Pod of {key} has the name {host}", did_you_mean(host, known))
        return explain_service_failure.no_backend(self._view, service)
