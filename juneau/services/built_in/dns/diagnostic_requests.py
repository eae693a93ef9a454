"""Serves the requests of `juneau dns`: test queries, the cache and the query log of a running resolver."""

from __future__ import annotations

import asyncio
import secrets
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping
from typing import Any, Final

from juneau.model.cluster import ClusterView, Subnet, Vpc
from juneau.model.dns_answer_source import DnsOrigin, OriginKind
from juneau.services.built_in.dns import names
from juneau.services.built_in.dns.forwarder import with_qname
from juneau.services.built_in.dns.local_names import Alias
from juneau.services.built_in.dns.message import Query, Rcode, build_query, parse_query, type_text
from juneau.services.built_in.dns.outside_names import why_denied
from juneau.services.built_in.dns.resolver import RCODE_EVENTS, QuerySender, Resolver
from juneau.services.framework import QuestionError

_ROWS_AT_ONCE: Final = 64
"""The number of rows of the cache that are built in one event loop iteration."""
_HOW_TO_LOG: Final = "set spec.virtualServices.dns.queryLog: true in a Vpc or Subnet"
_SOURCES: Final = {
    OriginKind.NOT_SYNCED: "none: this node has not read all objects yet",
    OriginKind.CLUSTER_ZONE: "the cluster's Services and Pods",
    OriginKind.REVERSE_ZONE: "private reverse zone",
}


class Inspector:
    def __init__(
        self,
        resolver: Resolver,
        view: Callable[[], ClusterView],
        *,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        """Create the inspector. `clock` must be the resolver's clock."""
        self._resolver = resolver
        self._view = view
        self._clock = clock

    def questions(self) -> Mapping[str, Callable[..., Awaitable[Any]]]:
        return {
            "query": self.query,
            "cache": self.cache,
            "flush": self.flush,
            "failing": self.failing,
            "log": self.log,
        }

    async def query(self, qname: str, qtype: str = "1", pod: str = "", subnet: str = "") -> dict[str, Any]:
        """Resolve a name as the Pod `pod` (NAMESPACE/NAME) or as any Pod of `subnet` would. Exactly one of
        them must be given. `qtype` is the type's number as text, such as "1" for A.

        The result has the DNS answer as hex in `message`, its `rcode`, and where it came from in `source` and
        `origins`.
        """
        if bool(pod) == bool(subnet):
            raise QuestionError("name either a Pod or a Subnet that asks")
        where, client = self._pod(pod) if pod else self._subnet(subnet)
        tenant = self._view().tenant(where)
        caller = self._resolver.caller(tenant, client)
        if caller is None or where.dns is None or not caller.settings.enabled:
            raise QuestionError(f"Subnet {where.name} has no DNS service")

        # Ask as over TCP, so that the answer is not truncated, and count apart from the tenant's metrics.
        message = _message(qname, qtype)
        events = Counter[str]()
        outcome = self._resolver.resolve(message, tenant, client, events, tcp=True)
        wire: bytes | None
        if callable(outcome):
            wire = await outcome()  # the answer needs an upstream server
        else:
            wire = outcome
        assert wire is not None, "only malformed queries get no answer"

        rcode = wire[3] & 0x0F
        return {
            "vpc": caller.vpc.name,
            "subnet": where.name,
            "client": client,
            "rcode": _rcode(rcode),
            **self._origin(parse_query(message), caller, events, rcode),
            "events": events,
            "message": wire.hex(),
        }

    async def cache(self, vpc: str = "") -> list[dict[str, Any]]:
        """Return a row for each cached reply of an upstream server, only those of one VPC if `vpc` is given.
        It has the name, type, response code, remaining TTL and server, but no records. Expired replies that
        may still be served are included, and marked as `stale`.
        """
        vpcs = {found.vpc_id: found.name for found in self._vpcs(vpc)}
        found = [item for item in self._resolver.forwarder.cached() if item[0].vpc_id in vpcs]
        rows = []
        now = self._clock()
        for number, (source, key, entry) in enumerate(found):
            if number % _ROWS_AT_ONCE == 0:
                await asyncio.sleep(0)
            rows.append(
                {
                    "vpc": vpcs[source.vpc_id],
                    "name": names.text(key.qname),
                    "type": type_text(key.qtype),
                    "rcode": _rcode(entry.reply.rcode),
                    "ttl": max(0, round(entry.expires - now)),
                    "stale": now >= entry.expires,
                    "server": str(entry.reply.server),
                }
            )
        return rows

    async def flush(self, vpc: str = "") -> int:
        """Drop the cached replies of upstream servers, those of one VPC if `vpc` is given. Return how many
        there were.
        """
        return sum(map(self._resolver.flush, self._vpcs(vpc)))

    async def failing(self) -> list[str]:
        """Return the upstream servers, as ADDRESS:PORT, that have failed and not answered a probe since, and
        those that are skipped because they cause a forwarding loop.
        """
        return self._resolver.forwarder.health.failing()

    async def log(self, vpc: str = "", after: str = "0") -> list[dict[str, Any]]:
        """Return the entries of the query log whose sequence number is above `after`, those of one VPC if
        `vpc` is given. Raises QuestionError if there are none, and no Subnet in question has the log enabled.
        """
        vpcs = {found.name for found in self._vpcs(vpc)}
        if not after.isdecimal():
            raise QuestionError(f"after={after}: not a number")
        found = self._resolver.log.after(int(after), vpc)
        if not found and not any(map(self._is_logged, vpcs)):
            cause = f"Vpc {vpc} has no query log" if vpc else "no Vpc has a query log"
            raise QuestionError(f"{cause} ({_HOW_TO_LOG})")
        return found

    def _is_logged(self, vpc: str) -> bool:
        view = self._view()
        callers = (
            self._resolver.caller(view.tenant(subnet), "")
            for subnet in view.subnets_by_vpc.get(vpc, {}).values()
        )
        return any(caller is not None and caller.settings.query_log for caller in callers)

    def _vpcs(self, name: str) -> list[Vpc]:
        vpcs = self._view().vpcs
        if name and name not in vpcs:
            raise QuestionError(f"no Vpc {name} (Vpcs: {', '.join(sorted(vpcs))})")
        return [vpcs[name]] if name else list(vpcs.values())

    def _pod(self, key: str) -> tuple[Subnet, str]:
        namespace, _, name = key.rpartition("/")
        pod = self._view().pods.get((namespace or "default", name))
        subnets = self._view().subnets
        if pod is None or pod.subnet not in subnets:
            raise QuestionError(f"no Pod {key} has an interface of its own (juneau get pods lists them)")
        return subnets[pod.subnet], str(pod.ip)

    def _subnet(self, name: str) -> tuple[Subnet, str]:
        subnets = self._view().subnets
        if name not in subnets:
            raise QuestionError(f"no Subnet {name} (Subnets: {', '.join(sorted(subnets))})")
        return subnets[name], str(subnets[name].dns)

    # The origin of an answer

    def _origin(self, query: Query, caller: QuerySender, events: Counter[str], rcode: int) -> dict[str, Any]:
        """Return where the answer to a test query came from, such as the cluster zone or an upstream server.

        The key `source` has a text for people. The key `origins` has a list of `DnsOrigin`s as dicts: one for
        the name, and a second if a local CNAME leads to a name that is not local. `events` has the counters
        that resolving the query has increased, and `rcode` is the answer's response code.
        """
        local = self._resolver.local
        asked = (query.qname, query.qtype, caller.vpc, caller.subnet.dns)
        found = local.find(*asked)
        if found:
            origins = [self._local(found[0], query, caller)]
        else:
            origins = [self._server(query, caller, events, rcode)]
        text = origins[0].text
        alias = local.follow(*asked)
        if isinstance(alias, Alias):
            origins.append(self._server(with_qname(query, alias.target), caller, events, rcode))
            text += f"; for {names.text(alias.target)}: {origins[1].text}"
        return {"source": text, "origins": [each._asdict() for each in origins]}

    def _local(self, kind: OriginKind, query: Query, caller: QuerySender) -> DnsOrigin:
        private = self._resolver.local.private
        if kind == OriginKind.VPC_ENDPOINT:
            endpoint = self._resolver.local.endpoint_of(query.qname, caller.vpc)
            assert endpoint is not None
            state = "" if endpoint.accepted else ", which is not ready"
            return DnsOrigin(kind, f"VpcEndpoint {endpoint.name}{state}")
        if kind == OriginKind.PRIVATE_ZONE:
            zone = private.zone_of(query.qname, caller.vpc)
            if zone is not None:
                return zone
        return DnsOrigin(kind, _SOURCES[kind])

    def _server(self, query: Query, caller: QuerySender, events: Counter[str], rcode: int) -> DnsOrigin:
        """Return what answered a name that is not local: an alias or an upstream server, or why none did."""
        service = caller.settings.aliased_services.get(query.qname)
        if service:
            text = f"alias of service {service}"
            if caller.subnet.address_of(service) is None:
                text = f"none: {text}, which does not run in Subnet {caller.subnet.name}"
            return DnsOrigin(OriginKind.ALIAS, text)
        if events["dns.denied"] and not caller.settings.has_allowlist:
            cause, _ = why_denied(caller.subnet, caller.settings)
            return DnsOrigin(OriginKind.NO_EGRESS, f"denied: {cause}")
        if events["dns.denied"]:
            return DnsOrigin(OriginKind.NOT_ALLOWED, "denied: the name is not in virtualServices.dns.allow")
        source = self._resolver.source(query.qname, caller)
        rule = caller.settings.rule_for(query.qname)
        chosen = f"forward rule for {names.text(rule)}" if rule is not None else ""
        if not source.servers:
            if not source.is_chosen:
                return DnsOrigin(OriginKind.NO_UPSTREAM, "none: the node has no upstream server")
            text = f"refused: {chosen or 'virtualServices.dns'} has no upstream servers"
            return DnsOrigin(OriginKind.NO_UPSTREAM, text)
        if events.keys() & {"dns.forward.too_many", "dns.forward.too_many_per_client"}:
            return DnsOrigin(
                OriginKind.TOO_MANY_QUERIES, "refused: too many queries wait for upstream servers"
            )
        known = self._resolver.forwarder.server_of(query, source)
        server = f"upstream server {known or ' or '.join(map(str, source.servers))}"
        if events["dns.cache.stale"]:
            server = f"cache: expired reply of {server}, as no server has a new one"
        elif events["dns.cache.hits"]:
            server = f"cache: reply of {server}"
        elif events["dns.cache.failures"]:
            server = f"none: no usable reply of {server} a moment ago; this failure is cached"
        elif rcode == Rcode.SERVFAIL:
            server = f"none: no usable reply of {server}"
        return DnsOrigin(OriginKind.UPSTREAM, f"{server} ({chosen})" if chosen else server)


def _rcode(number: int) -> str:
    return RCODE_EVENTS.get(number, f"dns.{number}").removeprefix("dns.")


def _message(qname: str, qtype: str) -> bytes:
    """Return a query in wire form with a random id. `qtype` is the type's number as text. Raises
    QuestionError if that is no number below 65536, or `qname` is not a valid ASCII name.
    """
    if not (qtype.isdecimal() and int(qtype) < 2**16):
        raise QuestionError(f"type {qtype}: allowed a number below 65536")
    try:
        return build_query(names.encode(qname), int(qtype), secrets.randbits(16))
    except UnicodeError:
        raise QuestionError(f"{qname}: write the name in ASCII (xn--…)") from None
    except ValueError as error:
        raise QuestionError(str(error)) from None
