"""`kubectl juneau dns query`: resolves a name as a Pod does, and says why that fails."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, NamedTuple

from dnslib import QTYPE, DNSRecord

from juneau.cli.kubectl import condition_findings, legacy_reason_codes, object_checks
from juneau.cli.kubectl.cluster_client import Cluster
from juneau.cli.kubectl.findings_report import Fact, Finding
from juneau.control.api import resources as res
from juneau.control.api.manifest.manifest_errors import did_you_mean
from juneau.control.api.resources import Pod
from juneau.model.dns_answer_source import DnsOrigin, OriginKind
from juneau.model.domain_patterns import patterns_matching


class DnsResult(NamedTuple):
    name: str
    rcode: str
    source: str
    records: list[Any]
    origins: list[DnsOrigin]
    """Where the answer for the name comes from.

    If the name is an alias of a name outside the cluster, a second item has the origin of that target.
    """

    @property
    def origin(self) -> DnsOrigin:
        return self.origins[0]

    def facts(self) -> Iterator[Fact]:
        yield "result", f"{self.rcode} for {self.name}"
        yield "source", self.source
        for record in self.records:
            yield "answer", " ".join(record.toZone().split())

    def has(self, qtype: int) -> bool:
        """Return whether the rcode is NOERROR and the answer has a record of the type `qtype`. An alias whose
        target has no such record does not count.
        """
        return self.rcode == "NOERROR" and any(qtype in (each.rtype, QTYPE.ANY) for each in self.records)

    @property
    def address(self) -> str:
        return next((str(record.rdata) for record in self.records if record.rtype == QTYPE.A), "")


def resolve(cluster: Cluster, pod: Pod, name: str, qtype: int = QTYPE.A) -> DnsResult:
    """Resolve `name` with the Pod's search list, by querying the resolver of the Pod's node.

    As in glibc, the search continues after a name that has no records of this type. If no name has any,
    return the answer for the first name that exists and is not a namespace's domain, or else the answer for
    `name` itself.
    """
    answers = {}
    query = {"name": "dns", "what": "query", "qtype": str(qtype), "pod": f"{pod.namespace}/{pod.name}"}
    for group in filter(None, _candidates(pod, name)):
        replies = cluster.ask_many(pod.spec.node_name, "service", [query | {"qname": full} for full in group])
        for full, found in zip(group, replies, strict=True):
            records = DNSRecord.parse(bytes.fromhex(found["message"])).rr
            origins = [DnsOrigin(o["kind"], o["text"], o["zone"]) for o in found.get("origins", ())]
            origins = origins or legacy_reason_codes.dns_origins(found["source"])
            answers[full] = DnsResult(full, found["rcode"], found["source"], records, origins)
            if answers[full].has(qtype):
                return answers[full]
    existing = (each for each in answers.values() if each.records or each.rcode == "NOERROR")
    return next((each for each in existing if not _is_namespace(each)), answers[name])


def _is_namespace(answer: DnsResult) -> bool:
    """Return whether the answer is for a namespace's domain, which exists but has no records.

    So a query for `shop` can get NOERROR although there is no Service of this name.
    """
    return answer.origin.kind == OriginKind.CLUSTER_ZONE and "svc" in answer.name.split(".")[:2]


def _candidates(pod: Pod, name: str) -> list[list[str]]:
    """Return two lists of names to query: `name` alone, and `name` joined with each of the Pod's search
    domains. The names of one list are queried in one request.

    As in resolv.conf(5), the search domains come first if `name` has fewer dots than `ndots`. Their list is
    empty if `name` ends with a dot.
    """
    config = pod.spec.dns_config
    longer = [] if name.endswith(".") else [f"{name}.{domain}" for domain in config.searches]
    ndots = next((o.value for o in config.options if o.name == "ndots" and o.value), "")
    least_dots = int(ndots) if ndots.isdecimal() else 1
    if name.count(".") < least_dots:
        return [longer, [name]]
    return [[name], longer]


def why_not(cluster: Cluster, pod: Pod, answer: DnsResult) -> list[Finding]:
    """Return why a name has no records of the queried type."""
    aliases = [str(each.rdata) for each in answer.records if each.rtype == QTYPE.CNAME]
    if aliases:
        last = answer.origins[-1]
        found = why_not(cluster, pod, DnsResult(aliases[-1], answer.rcode, last.text, [], [last]))
        return [
            each._replace(cause=f"{answer.name} is an alias of {aliases[-1]}: {each.cause}") for each in found
        ]
    if answer.rcode == "NOERROR":
        return [Finding(f"{answer.name} exists, but has no record of this type")]
    name = answer.name.lower()
    if answer.origin.kind == OriginKind.NOT_SYNCED:
        return [
            Finding(f"the daemon of node {pod.spec.node_name} has not read all objects yet", "see its log")
        ]
    found = [*_private(cluster, pod, answer)] or [*_of_service(cluster, pod, answer)]
    if found:
        return found
    similar = cluster.get(res.Service, name.partition(".")[0], pod.namespace)
    hint = f"; for {similar}, write {similar.name}" if similar else ""
    if answer.rcode == "NXDOMAIN" and answer.origin.kind != OriginKind.NOT_ALLOWED:
        return [Finding(f"{name} does not exist (source: {answer.source})", f"check its spelling{hint}")]
    cause = f"{name}: {answer.source.removeprefix('none: ')}"
    return [Finding(cause, (_about_servers(cluster, pod, answer.origin) + hint).removeprefix("; "))]


def _about_servers(cluster: Cluster, pod: Pod, origin: DnsOrigin) -> str:
    settings = f"spec.virtualServices.dns of Vpc {cluster.vpc_of(pod)} or Subnet {pod.subnet}"
    if origin.kind == OriginKind.TOO_MANY_QUERIES:
        return f"kubectl juneau dns cache --node {pod.spec.node_name} shows whether a server does not reply"
    if origin.kind == OriginKind.NOT_ALLOWED:
        return f"add it to allow in {settings}"
    if origin.kind == OriginKind.ALIAS:
        return f"enable the service, or remove the name from aliases in {settings}"
    if origin.kind == OriginKind.NO_UPSTREAM:  # servers in `upstreams` would open all outside names
        return f"name servers in {settings}, in a forward rule for this name"
    if origin.kind == OriginKind.UPSTREAM:
        return f"check the servers from node {pod.spec.node_name}, or name others in {settings}"
    return ""


def _private(cluster: Cluster, pod: Pod, answer: DnsResult) -> Iterator[Finding]:
    """Yield the problems of the VpcEndpoints, DNSZone and DNSRecords that should define the answer's name.

    If several DNSRecords define the name, only the oldest is checked, because that one is served.
    """
    name = answer.name.lower().rstrip(".")
    objects = cluster.objects
    for endpoint in _endpoints_named(cluster, pod, name, answer.origin.kind):
        if not (endpoint.status.address and endpoint.status.is_true("ServiceAccepted")):
            yield from condition_findings.not_ready(cluster, endpoint)
    zone = cluster.get(res.DNSZone, answer.origin.zone) if answer.origin.zone else None
    if zone:
        host = name.removesuffix(zone.spec.domain).rstrip(".") or res.APEX
        records = objects.named(res.DNSRecord, zone.name, host)
        oldest = [each for each in records if not any(other.is_older_than(each) for other in records)]
        problems = (list(condition_findings.not_ready(cluster, each)) for each in (zone, *oldest))
        yield from next(filter(None, problems), ())


def _endpoints_named(cluster: Cluster, pod: Pod, name: str, origin: str) -> list[res.VpcEndpoint]:
    """Return the VpcEndpoints of the Pod's Vpc that have exactly this DNS name, or else those with the
    longest wildcard that matches it.

    `origin` says where the resolver's answer came from, such as "Upstream". If it is "ClusterZone" or
    "ReverseZone", wildcards do not apply.
    """
    has_wildcards = origin not in (OriginKind.CLUSTER_ZONE, OriginKind.REVERSE_ZONE)
    for pattern in patterns_matching(name) if has_wildcards else [name]:
        found = list(cluster.objects.named(res.VpcEndpoint, cluster.vpc_of(pod), pattern))
        if found:
            return found
    return []


def _of_service(cluster: Cluster, pod: Pod, answer: DnsResult) -> Iterator[Finding]:
    """Yield why a name that may be meant for a Service does not resolve.

    If the VPC may not call a Service, DNS answers as if it did not exist. A trace then finds the rule.
    """
    name = answer.name.lower()
    is_local = answer.origin.kind == OriginKind.CLUSTER_ZONE
    short = _short(name, is_local=is_local)
    if short is None or answer.origin.kind == OriginKind.PRIVATE_ZONE:
        return
    places = list(_places(short, pod.namespace if short == name else ""))
    known = [(ns, each) for ns, each in places if cluster.get(res.Namespace, ns)]
    if not any(cluster.get(res.Service, each, ns) for ns, each in known):
        # web.dev may be an external name, even if there is a namespace dev
        is_certain = short != name or "." not in name or answer.rcode == "NXDOMAIN"
        if is_certain and places and places[0] in known and short.count(".") < 2:
            namespace, wanted = places[0]
            hint = did_you_mean(wanted, [each.name for each in cluster.all(res.Service, namespace)])
            cause = f"there is no Service {namespace}/{wanted} ({hint})"
            yield Finding(cause, "for a Service of another namespace, write NAME.NAMESPACE")
        return
    traced = cluster.ask(pod.spec.node_name, "trace", source=f"{pod.namespace}/{pod.name}", target=name)
    if traced["result"] == "unknown name":
        causes = object_checks.root_causes(cluster, cluster.vpc_of(pod), pod.spec.node_name, traced)
        yield from causes or [object_checks.of_node(cluster, traced)]
    elif not is_local:  # the node has used the usual search list
        searches = " ".join(pod.spec.dns_config.searches) or "empty"
        cause = f"the search list of {pod} ({searches}) does not expand {name} to the Service's name"
        yield Finding(cause, "write its whole name, or add the cluster's domains to dnsConfig.searches")


def _short(name: str, *, is_local: bool) -> str | None:
    """Return `name` without `svc` and the cluster's domain, or None if it cannot be a Service's name.

    `is_local` says that `name` is in the cluster's zone: `web.shop.svc.cluster.local` then gives `web.shop`.
    """
    if is_local:
        left, found, _ = name.partition(".svc.")
        return left if found else None
    return None if name.endswith(".") else name.removesuffix(".svc")


def _places(short: str, own: str) -> Iterator[tuple[str, str]]:
    """Yield the namespace and name of each Service that `short` may mean.

    `short` is a DNS name of the form `[POD.]SERVICE[.NAMESPACE]`. `own` is the namespace that the client's
    search list adds, or "" if it adds none.
    """
    labels = short.split(".")
    if len(labels) in (2, 3):
        yield labels[-1], labels[-2]
    if len(labels) in (1, 2) and own:
        yield own, labels[-1]
