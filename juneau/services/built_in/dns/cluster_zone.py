"""The cluster's DNS zone, as Pods of one VPC may see it (Kubernetes DNS specification 1.1.0).

Like CoreDNS, it also has SRV records at the names of Services and endpoints, and names for the endpoints of
Services with a ClusterIP.

A name that exists has a *node*, which contains its record sets. So an answer contains records, or says that
the name has none of this type (NODATA), or that the name does not exist (NXDOMAIN). Names that the client's
VPC may not reach are answered with NXDOMAIN too.
"""

from __future__ import annotations

import random
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from ipaddress import AddressValueError, IPv4Address
from itertools import islice
from typing import Final, NamedTuple, TypeAlias, TypeVar

from juneau.model.addressing import SERVICES_LABEL
from juneau.model.cluster import ClusterView, Service, ServicePort, SlicePort, Vpc
from juneau.model.ids import Protocol
from juneau.model.index import Groups
from juneau.model.policy import is_api_server, is_behind, may_call
from juneau.services.built_in.dns import names
from juneau.services.built_in.dns.message import U16, Answer, Rcode, Record, Type

SPEC_VERSION: Final = "1.1.0"
NS_LABELS: Final = (b"ns", b"dns")
_VIRTUAL: Final = SERVICES_LABEL.encode()
PROTOCOLS: Final = {b"_tcp": Protocol.TCP, b"_udp": Protocol.UDP}
BUILT_IN_NAMESPACES: Final = frozenset({"default", "kube-system", "kube-public"})
"""The namespaces whose names, such as `default.svc`, every VPC can see in the zone. Any other exists only for
VPCs that have a Pod or a reachable Service in it.
"""

KUBE_DNS: Final = ("kube-system", "kube-dns")
"""Namespace and name of the cluster's DNS Service. Many Helm charts put this Service's DNS name into nginx's
`resolver` directive.
"""
_DNS_PORTS: Final = (ServicePort("dns", 53, Protocol.UDP), ServicePort("dns-tcp", 53, Protocol.TCP))

Shuffled = TypeVar("Shuffled")
Node: TypeAlias = Mapping[int, Sequence[Record]]

NAME_OFFSETS: Final[Mapping[int, int]] = {Type.SRV: 6, Type.NS: 0}
"""For record types whose data end with a host name, the offset of that name in the data."""

RFC8482: Final = b"\x07RFC8482\x00"
RFC8482_TTL: Final = 8482

_SRV: Final = int(Type.SRV)
"""`Type.SRV` as a plain integer, because reading a member of an enum is slow on Python 3.11."""
_MOST_SRV: Final = 2048
"""The most SRV records that are built for one name. This many exceed any DNS message, so the answer is
truncated anyway.
"""
_MOST_GLUE: Final = 64
"""The most hosts whose addresses are added to an SRV or NS answer. Clients query the others."""
_MOST_SHUFFLED: Final = 256
"""The most A records of a headless Service that are shuffled anew for each answer. A larger set is shuffled
once, and each answer begins at a random record.
"""

_SERVICES: Final = Groups(Service, lambda each: "" if each.shared or is_api_server(each) else each.vpc)
"""Services by their VPC. Shared Services and the API server, which other VPCs may reach, have the key ""."""


class Endpoint(NamedTuple):
    """An address behind a Service."""

    ip: IPv4Address
    hostname: str
    ports: tuple[SlicePort, ...]

    @property
    def label(self) -> str:
        """The first label of the endpoint's name, which lies below the name of the Service: its hostname or,
        if it has none, its address with dashes, such as `10-0-0-5`.
        """
        return self.hostname or str(self.ip).replace(".", "-")


class _Hosts:
    """The endpoints of a Service, indexed by their DNS label and by their ports, so that no query has to go
    through all pairs of endpoint and port.
    """

    def __init__(self, endpoints: tuple[Endpoint, ...], name: bytes) -> None:
        """Index the endpoints. `name` is the Service's DNS name in wire form."""
        self.endpoints = endpoints
        self._name = name
        self.records: list[Record] | None = None
        """The A records of the Service's name, or None until they are first needed."""
        self._by_label: dict[str, list[Endpoint]] = {}
        self._by_ports: dict[int, tuple[dict[tuple[str, Protocol], int], list[bytes]]] = {}

    @property
    def by_label(self) -> Mapping[str, Sequence[Endpoint]]:
        if not self._by_label:
            for endpoint in self.endpoints:
                self._by_label.setdefault(endpoint.label, []).append(endpoint)
        return self._by_label

    def targets(self, port_name: str, proto: Protocol) -> Iterator[tuple[int, bytes]]:
        """Yield the port number and the endpoint's name, in wire form, for each endpoint that has a port with
        this name and protocol. Each pair becomes an SRV record.
        """
        for ports, hosts in self._slices():
            number = ports.get((port_name, proto))
            if number:
                yield from ((number, host) for host in hosts)

    def all_targets(self) -> Iterator[tuple[int, bytes]]:
        """Yield the port and the target host of the SRV records of all ports.

        Every host comes once before any repeats, so that a limit on records cuts ports first.
        """
        slices = [(list(ports.values()), hosts) for ports, hosts in self._slices()]
        position = 0
        while True:
            slices = [(numbers, hosts) for numbers, hosts in slices if position < len(numbers)]
            if not slices:
                return
            for numbers, hosts in slices:
                yield from ((numbers[position], host) for host in hosts)
            position += 1

    def has_named_port(self, proto: Protocol) -> bool:
        return any(name and found == proto for ports, _ in self._slices() for name, found in ports)

    def _slices(self) -> list[tuple[dict[tuple[str, Protocol], int], list[bytes]]]:
        """Return for each EndpointSlice its port numbers by name and protocol, and the names of its hosts."""
        found = self._by_ports
        if not found:
            for endpoint in self.endpoints:
                key = id(endpoint.ports)  # the endpoints of one EndpointSlice share the tuple of its ports
                if key not in found:
                    numbers = {(port.name, port.proto): port.port for port in endpoint.ports}
                    found[key] = (numbers, [])
                _, hosts = found[key]
                hosts.append(names.join(endpoint.label.encode(), suffix=self._name))
        return list(found.values())


class Zone:
    """The cluster zone of one view of the cluster. Data derived from the view are cached until `forget` is
    called.
    """

    def __init__(self, view: ClusterView, *, domain: str, ttl: int, serial: int, rng: random.Random) -> None:
        self.view = view
        self.ttl = ttl
        self.serial = serial
        self.origin = names.encode(domain.lower())
        self._ns_name = names.join(*NS_LABELS, suffix=self.origin)
        self._rng = rng
        self._soas: dict[bytes, Record] = {}
        # The keys of these three caches are names of VPCs.
        self._endpoints: dict[str, dict[tuple[str, str], _Hosts]] = {}
        self._namespaces: dict[str, frozenset[str]] = {}
        self._pointers: dict[str, Mapping[IPv4Address, Sequence[bytes]]] = {}

    def forget(self, vpc: str, *, serial: int) -> None:
        """Drop the data derived for the VPC of this name. `serial` becomes the zone's SOA serial for all
        VPCs.
        """
        self.serial = serial
        self._soas.clear()
        self._endpoints.pop(vpc, None)
        self._namespaces.pop(vpc, None)
        self._pointers.pop(vpc, None)

    def contains(self, name: bytes) -> bool:
        """Return whether `name` is in this zone.

        A suffix match is not enough, because the bytes of the zone's domain may begin inside a label.
        """
        at = 0
        start = len(name) - len(self.origin)
        if not name.endswith(self.origin):
            return False
        while at < start:
            at += 1 + name[at]
        return at == start

    def answer(self, name: bytes, qtype: int, caller: Vpc, server: IPv4Address | None) -> Answer:
        """Answer for a name inside the zone. `server` is the resolver's address in the client's Subnet."""
        found = self.node(name, qtype, caller, server)
        return answer_from(
            found, name, qtype, self.soa(self.origin), self._glue(found, qtype, caller, server)
        )

    def node(self, name: bytes, qtype: int, caller: Vpc, server: IPv4Address | None) -> Node | None:
        """Return the record sets of a name in the zone, or None if the name does not exist for `caller`.

        The result may lack the records of other types than `qtype`.
        """
        match names.labels_of(name[: -len(self.origin)] + names.ROOT):
            case []:
                return {Type.SOA: [self.soa(name)], Type.NS: [self._record(name, Type.NS, self._ns_name)]}
            case [b"dns-version"]:
                text = SPEC_VERSION.encode()
                return {Type.TXT: [self._record(name, Type.TXT, bytes((len(text),)) + text)]}
            case [b"ns", b"dns"]:
                return {Type.A: [self._a(name, server)] if server else []}
            case [b"dns"] | [b"svc"] | [b"pod"]:
                # An empty non-terminal. NXDOMAIN would deny all names below it too (RFC 8020).
                return {}
            case [namespace, b"svc" | b"pod"]:
                if not self._is_visible(_text(namespace), caller):
                    return None  # a tenant must not learn which namespaces others have
                return {}
            case [*left, service, namespace, b"svc"]:
                key = _text(namespace), _text(service)
                found = self._service(key, caller) or self._own_resolver(key, server)
                if found is None:
                    return None
                return self._service_node(name, qtype, left, found, caller)
            case [dashed, namespace, b"pod"]:
                return self._pod_node(name, _text(dashed), _text(namespace), caller)
            case [*left, last] if last == _VIRTUAL:
                return self._virtual_service_node(name, _text(b".".join(left)), caller, server)
        return None

    def _virtual_service_node(
        self, name: bytes, service: str, caller: Vpc, server: IPv4Address | None
    ) -> Node | None:
        """Return the node for the name of a virtual service, such as `ntp`, with an A record of its address
        in the client's Subnet. Return None if that Subnet lacks the service.

        `server` is the resolver's address, which identifies the Subnet. If it is None, the name may exist, so
        the node is empty. The node is also empty if `service` is "".
        """
        if not service or server is None:
            return {}
        subnet = self.view.subnet_at(caller.name, server)
        ip = subnet.address_of(service) if subnet else None
        return {Type.A: [self._a(name, ip)]} if ip else None

    def surely_lacks(self, name: bytes, caller: Vpc) -> bool:
        """Return True only if `name` is valid, is in this zone, and has no node.

        `name` may have any bytes, but no empty label before its end. For names of a Service that `caller`
        sees, the result is False without a further check, because their nodes can be large.
        """
        stop = len(name) - len(self.origin)
        at = service_at = namespace_at = kind_at = 0  # the last three labels before the origin
        while at < stop and (size := name[at]) <= names.MAX_LABEL:
            service_at = namespace_at
            namespace_at = kind_at
            kind_at = at
            at += 1 + size
        if at != stop or name[stop:] != self.origin:
            return False
        if namespace_at and name[kind_at:stop] == b"\x03svc":
            service = name[service_at + 1 : namespace_at]
            namespace = name[namespace_at + 1 : kind_at]
            key = _text(namespace), _text(service)
            return key != KUBE_DNS and self._service(key, caller) is None
        return self.node(name, Type.A, caller, None) is None

    def soa(self, owner: bytes) -> Record:
        """Return the cluster zone's SOA record under the name `owner`, which may also be a reverse zone.
        `owner` must be the name of a zone, and not any queried name, because one record is cached for each
        without a limit.
        """
        found = self._soas.get(owner)
        if found is None:
            found = soa_of(owner, self.serial, self.ttl, server=self._ns_name, contact=self.origin)
            self._soas[owner] = found
        return found

    # Services

    def _service(self, key: tuple[str, str], caller: Vpc) -> Service | None:
        """Return the Service with this namespace and name, if `caller` may see it."""
        service = self.view.services.get(key)
        return service if service is not None and self._may_call(service, caller) else None

    def _own_resolver(self, key: tuple[str, str], server: IPv4Address | None) -> Service | None:
        """Return a substitute for the Service kube-dns whose ClusterIP is `server`, the resolver's address in
        the client's Subnet. Return None if `key` is not the namespace and name of kube-dns, or `server` is
        None.

        The substitute is for a VPC that may not call the real kube-dns. It belongs to no VPC, so the
        endpoints of kube-dns have no names there.
        """
        if key != KUBE_DNS or server is None:
            return None
        return Service(key[0], key[1], vpc="", cluster_ip=server, ports=_DNS_PORTS)

    def _service_node(
        self, name: bytes, qtype: int, left: list[bytes], service: Service, caller: Vpc
    ) -> Node | None:
        if service.external_name:
            return None if left else self._external(name, service)
        if service.cluster_ip is None and not self._reachable(service, caller):
            return None  # a headless Service without a ready endpoint
        match left:
            case [] if qtype == _SRV:
                return self._srv_node(name, self._all_targets(service)) or {}
            case []:
                return {Type.A: self._addresses(name, service)}
            case [b"_tcp" | b"_udp" as proto]:
                return {} if self._has_named_port(service, PROTOCOLS[proto]) else None
            case [port, b"_tcp" | b"_udp" as proto] if len(port) > 1 and port.startswith(b"_"):
                return self._srv_node(name, self._targets(service, _text(port[1:]), PROTOCOLS[proto]))
            case [hostname] if self._reachable(service, caller):
                return self._hostname_node(name, qtype, service, _text(hostname))
        return None

    def _has_named_port(self, service: Service, proto: Protocol) -> bool:
        if service.cluster_ip is None:
            return self._hosts(service).has_named_port(proto)
        return any(port.name and port.proto == proto for port in service.ports)

    def _external(self, name: bytes, service: Service) -> Node | None:
        try:
            target = names.encode(service.external_name.lower())
        except ValueError:
            return None
        return {Type.CNAME: [self._record(name, Type.CNAME, target)]}

    def _srv_node(self, name: bytes, found: Iterator[tuple[int, bytes]]) -> Node | None:
        """Return a node with an SRV record for each pair of port and target host in `found`, or None if there
        is none.
        """
        targets = set(islice(found, _MOST_SRV))
        if not targets:
            return None
        weight = max(1, 100 // len(targets))
        records = [
            self._record(name, Type.SRV, b"".join(map(U16.pack, (0, weight, number))) + target)
            for number, target in sorted(targets)
        ]
        return {Type.SRV: self._shuffled(records)}

    def _targets(self, service: Service, port_name: str, proto: Protocol) -> Iterator[tuple[int, bytes]]:
        if service.cluster_ip is None:
            return self._hosts(service).targets(port_name, proto)
        base = self._service_name(service)
        return ((port.port, base) for port in service.ports if port.name == port_name and port.proto == proto)

    def _all_targets(self, service: Service) -> Iterator[tuple[int, bytes]]:
        if service.cluster_ip is None:
            return self._hosts(service).all_targets()
        base = self._service_name(service)
        return ((port.port, base) for port in service.ports)

    def _hostname_node(self, name: bytes, qtype: int, service: Service, hostname: str) -> Node | None:
        endpoints = self._hosts(service).by_label.get(hostname)
        if not endpoints:
            return None
        if qtype == _SRV:
            targets = ((port.port, name) for each in endpoints for port in each.ports)
            return self._srv_node(name, targets) or {}
        ips = dict.fromkeys(each.ip for each in endpoints)
        return {Type.A: self._shuffled([self._a(name, ip) for ip in ips])}

    def _addresses(self, name: bytes, service: Service) -> list[Record]:
        if service.cluster_ip is not None:
            return [self._a(name, service.cluster_ip)]
        hosts = self._hosts(service)
        if hosts.records is None:
            ips = dict.fromkeys(endpoint.ip for endpoint in hosts.endpoints)
            hosts.records = self._shuffled([self._a(name, ip) for ip in ips])
        if len(hosts.records) <= _MOST_SHUFFLED:
            return self._shuffled(hosts.records.copy())
        first = self._rng.randrange(len(hosts.records))
        return hosts.records[first:] + hosts.records[:first]

    def _may_call(self, service: Service, caller: Vpc) -> bool:
        return may_call(service, caller, self.view.vpcs.get(service.vpc))

    def _reachable(self, service: Service, caller: Vpc) -> bool:
        """Return whether the Service is in the VPC `caller`, and has at least one endpoint that clients may
        use. Other VPCs cannot reach its endpoints directly.
        """
        return service.vpc == caller.name and bool(self.endpoints(service))

    def endpoints(self, service: Service) -> tuple[Endpoint, ...]:
        """Return the endpoints behind a Service that are ready, and also the others if it has
        `publishNotReadyAddresses`.
        """
        return self._hosts(service).endpoints

    def _hosts(self, service: Service) -> _Hosts:
        key = (service.namespace, service.name)
        cached = self._endpoints.setdefault(service.vpc, {})
        if key not in cached:
            endpoints = tuple(
                Endpoint(address.ip, address.hostname, found.ports)
                for found in self.view.slices_by_service.get(key, {}).values()
                for address in found.addresses
                if (address.ready or service.publish_not_ready) and is_behind(self.view, service, address)
            )
            cached[key] = _Hosts(endpoints, self._service_name(service))
        return cached[key]

    def _glue(
        self, node: Node | None, qtype: int, caller: Vpc, server: IPv4Address | None
    ) -> tuple[Record, ...]:
        """Return the A records of the hosts that the first `_MOST_GLUE` records of an SRV or NS answer name,
        for the additional section. For other query types there are none.
        """
        skip = NAME_OFFSETS.get(qtype)
        if node is None or skip is None:
            return ()
        targets = dict.fromkeys(record.data[skip:] for record in node.get(qtype, ())[:_MOST_GLUE])
        nodes = [self.node(target, Type.A, caller, server) or {} for target in targets]
        return tuple(record for found in nodes for record in found.get(Type.A, ()))

    # Pods and namespaces

    def _pod_node(self, name: bytes, dashed: str, namespace: str, caller: Vpc) -> Node | None:
        """Return the node for a Pod's name such as `10-0-0-5.default.pod`, or None.

        The name exists only if the client's VPC has such a Pod, as with `pods verified` of CoreDNS.
        """
        if dashed.count("-") != 3:
            return None
        try:
            ip = IPv4Address(dashed.replace("-", "."))
        except AddressValueError:
            return None
        pod = self.view.pods_by_vpc_ip.get((caller.name, ip))
        if pod is None or pod.namespace != namespace:
            return None
        return {Type.A: [self._a(name, pod.ip)]}

    def _is_visible(self, namespace: str, caller: Vpc) -> bool:
        if caller.name not in self._namespaces:
            of_services = frozenset(service.namespace for service in self._callable(caller))
            built_in = (BUILT_IN_NAMESPACES & self.view.namespaces) | {KUBE_DNS[0]}
            self._namespaces[caller.name] = of_services | built_in
        return (
            namespace in self._namespaces[caller.name] or (caller.name, namespace) in self.view.pods_by_place
        )

    def _callable(self, caller: Vpc) -> Iterator[Service]:
        for vpc in (caller.name, ""):
            for service in self.view[_SERVICES].get(vpc, {}).values():
                if self._may_call(service, caller):
                    yield service

    # Reverse lookups

    def pointers(self, caller: Vpc) -> Mapping[IPv4Address, Sequence[bytes]]:
        """Return the targets of PTR records, in wire form, by address: for the ClusterIPs of the Services
        that `caller` may call, and for the endpoints of its own Services. An endpoint behind a ClusterIP is
        included only if it has a hostname.
        """
        if caller.name not in self._pointers:
            self._pointers[caller.name] = self._build_pointers(caller)
        return self._pointers[caller.name]

    def _build_pointers(self, caller: Vpc) -> Mapping[IPv4Address, Sequence[bytes]]:
        services: defaultdict[IPv4Address, list[bytes]] = defaultdict(list)
        # Dictionaries, because two EndpointSlices may list the same endpoint.
        hosts: defaultdict[IPv4Address, dict[bytes, None]] = defaultdict(dict)
        for service in self._callable(caller):
            if service.external_name:
                continue
            base = self._service_name(service)
            if service.cluster_ip is not None:
                services[service.cluster_ip].append(base)
            if service.vpc == caller.name:
                for endpoint in self._with_pointers(service):
                    hosts[endpoint.ip][names.join(endpoint.label.encode(), suffix=base)] = None
        return {ip: list(found) for ip, found in hosts.items()} | services

    def _with_pointers(self, service: Service) -> Sequence[Endpoint]:
        """Return the Service's endpoints that get a PTR record.

        A headless Service has one for each endpoint. With a ClusterIP, only endpoints with a hostname do.
        That keeps the table of PTR records small, which is built again after each change.
        """
        if service.cluster_ip is None:
            return self.endpoints(service)
        slices = self.view.slices_by_service.get((service.namespace, service.name), {}).values()
        if not any(address.hostname for found in slices for address in found.addresses):
            return ()
        return [each for each in self.endpoints(service) if each.hostname]

    # Records

    def _service_name(self, service: Service) -> bytes:
        return names.join(service.name.encode(), service.namespace.encode(), b"svc", suffix=self.origin)

    def _record(self, owner: bytes, rtype: int, data: bytes) -> Record:
        return Record(owner, rtype, self.ttl, data)

    def _a(self, owner: bytes, ip: IPv4Address) -> Record:
        return Record(owner, Type.A, self.ttl, ip.packed)

    def _shuffled(self, items: list[Shuffled]) -> list[Shuffled]:
        """Shuffle `items` in place, and return the list. Most clients use the first record, so this spreads
        them over all.
        """
        self._rng.shuffle(items)
        return items


def answer_from(
    node: Node | None, name: bytes, qtype: int, soa: Record, additional: tuple[Record, ...] = ()
) -> Answer:
    """Build the authoritative answer for a name in a zone without delegations (RFC 1034 section 4.3.2, RFC
    2308).

    It is NXDOMAIN if `node` is None. Otherwise it has the node's records of `qtype` or its CNAME, with
    `additional`, or is NODATA. Negative answers carry `soa`. Type ANY gets one HINFO record.
    """
    if node is None:
        return Answer(Rcode.NXDOMAIN, True, (), (soa,))
    if qtype == Type.ANY:
        return any_answer(name, aa=True)
    records = node.get(qtype) or node.get(Type.CNAME)
    if not records:
        return Answer(Rcode.NOERROR, True, (), (soa,))
    return Answer(Rcode.NOERROR, True, tuple(records), (), additional)


def any_answer(name: bytes, *, aa: bool = False) -> Answer:
    """Answer type ANY with one synthetic HINFO record instead of the name's real records (RFC 8482 section
    4.2). `aa` marks the answer as authoritative.
    """
    return Answer(Rcode.NOERROR, aa, (Record(name, Type.HINFO, RFC8482_TTL, RFC8482),))


def soa_of(owner: bytes, serial: int, ttl: int, *, server: bytes = b"", contact: bytes = b"") -> Record:
    """Build the SOA record of the zone `owner`. `ttl` is its TTL and its last field, which limit how many
    seconds a negative answer is cached (RFC 2308).

    `server` is the primary name server, and `contact` the domain of the mailbox `hostmaster`. Both default to
    `owner`.
    """
    numbers = (serial & 0xFFFFFFFF, 7200, 1800, 86400, ttl)
    mailbox = names.join(b"hostmaster", suffix=contact or owner)
    if len(mailbox) > names.MAX_NAME:
        mailbox = names.join(b"hostmaster")
    data = (server or owner) + mailbox
    return Record(owner, Type.SOA, ttl, data + b"".join(n.to_bytes(4, "big") for n in numbers))


def _text(label: bytes) -> str:
    """Decode a label for comparison with names of objects. This never fails; a label that is not ASCII
    matches none.
    """
    return label.decode("latin-1")
