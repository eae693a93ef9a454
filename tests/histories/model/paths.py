"""Where a probe arrives, and with which source address."""

from functools import lru_cache
from typing import NamedTuple

from tests.histories.model import addresses as at
from tests.histories.model import names, policies, services
from tests.histories.model.addresses import PORT, inside
from tests.histories.model.config import DEFAULT, Grade
from tests.histories.model.policies import Peer, allows
from tests.histories.model.routes import has_route, route


class CallerRange(NamedTuple):
    vpc_life: str


class Path(NamedTuple):
    receiver: str
    via: str
    source: str | CallerRange
    """The address or CIDR that the receiver sees."""
    route: Grade = Grade.MUST
    egress: Grade = Grade.MUST
    """What the sender's policies say."""
    ingress: Grade = Grade.MUST
    access: Grade = Grade.MUST
    """NEVER if the receiver is revoked, which only its node checks. A revoked sender lacks `route`."""

    @property
    def is_routed(self):
        return bool(self.route and self.access)

    @property
    def grade(self):
        return min(self.route, self.egress, self.ingress, self.access)

    def __repr__(self):
        fields = ("route", "egress", "ingress", "access")
        grades = ", ".join(f"{name} {getattr(self, name).name}" for name in fields)
        return f"<{self.via} to {self.receiver} from {self.source}: {grades}>"


@lru_cache(maxsize=8192)
def paths(config, probe, is_open=False):
    """Return the Paths of which a new flow takes one; with `is_open`, those that an open flow may keep."""
    return [_unless_revoked(config, probe.sender, path) for path in _paths(config, probe, is_open)]


def _paths(config, probe, is_open):
    pod = config.get("Pod", probe.sender)
    if probe.sender == at.OUTSIDE:
        return list(_to_node_port(config, probe, is_open, at.OUTSIDE_CLIENT))
    if probe.sender in at.NODES:
        return list(_from_cluster_network(config, probe, is_open, probe.sender, at.NODES[probe.sender]))
    if pod is None:
        return []
    if probe.address == pod.address:
        return [Path(pod.life, "loopback", pod.address)]
    if pod.is_ordinary:
        return list(_from_cluster_network(config, probe, is_open, pod.node, pod.address))
    return list(_from_subnet(config, probe, is_open, pod))


def _unless_revoked(config, sender, path):
    if path.via == "loopback":
        return path
    routed = min(path.route, services.is_connected(config, sender))
    return path._replace(route=routed, access=services.is_connected(config, path.receiver))


# Clients in a Subnet


def _from_subnet(config, probe, is_open, pod):
    via, target = route(config, pod, probe.address)
    if via == "natGateway":
        yield from _through_gateway(config, probe, pod, target)
    elif via == "router":
        yield from _to_router(config, probe, pod, target)
    elif target:
        yield from _to_pod(config, probe, pod, via, target)
    elif via == "apiServer" and (probe.port, probe.protocol) == (443, "tcp"):
        egress = allows(config, pod, "egress", Peer(at.API_SERVER, PORT, "tcp"))
        yield Path(at.OUTSIDE, via, at.NODES[pod.node], egress=egress)
    elif service := _dialled_service(config, probe, pod.vpc, via):
        only_on = pod.node if service.spec.get("internalLocal") and via != "node" else None
        for backend in services.backends(config, service, probe.protocol, is_open=is_open, only_on=only_on):
            if backend.vpc == pod.vpc:
                yield _to_own_backend(config, probe, pod, via, backend)
            elif backend.is_ordinary:
                yield _to_ordinary_backend(config, probe, pod, via, backend)
            else:
                yield from _to_foreign_backend(config, probe, is_open, pod, via, service, backend)


def _to_pod(config, probe, pod, via, subnet):
    for other in config.all("Pod"):
        if (other.address, other.subnet_life) == (probe.address, subnet.life):
            yield _between_pods(config, pod, other, via, probe.port, probe.protocol)


def _between_pods(config, pod, other, via, port, protocol):
    if has_route(config, other, pod):
        routed = Grade.MUST
    elif other.vpc == pod.vpc:
        routed = Grade.MAY  # the request may arrive, but no reply
    else:
        routed = Grade.NEVER  # each Vpc needs a route to the other, even for one-way UDP

    egress = allows(config, pod, "egress", Peer(other.address, port, protocol, other))
    ingress = allows(config, other, "ingress", Peer(pod.address, port, protocol, pod))
    return Path(other.life, via, pod.address, routed, egress, ingress)


def _to_router(config, probe, pod, router):
    if router.life == pod.life:
        return
    if not has_route(config, pod, router, may_switch=False):
        return

    routed = Grade.MUST if may_forward(config, router, pod, probe.address) else Grade.MAY  # no reply
    egress = allows(config, pod, "egress", Peer(probe.address, probe.port, probe.protocol))
    ingress = allows(config, router, "ingress", Peer(pod.address, probe.port, probe.protocol, pod))
    yield Path(router.life, "router", pod.address, routed, egress, ingress)


def may_forward(config, sender, receiver, source):
    """Whether routes let a Pod send to another from a foreign address."""
    via, router = route(config, receiver, source)
    if via != "router" or router.life != sender.life:
        return False
    return has_route(config, sender, receiver, may_switch=False)


def forwarded_paths(config, probe, source):
    """Yield the Path of a packet that a Pod sends from an address of the site."""
    sender = config.get("Pod", probe.sender)
    for other in config.all("Pod") if sender else ():
        if other.address == probe.address and may_forward(config, sender, other, source):
            egress = allows(config, sender, "egress", Peer(other.address, probe.port, probe.protocol, other))
            ingress = allows(config, other, "ingress", Peer(source, probe.port, probe.protocol))
            path = Path(other.life, "from the site", source, egress=egress, ingress=ingress)
            yield _unless_revoked(config, sender.life, path)


def _through_gateway(config, probe, pod, gateway):
    private = gateway.spec.get("allowedPrivateCIDRs", ())
    if at.is_blocked(probe.address) or not inside(probe.address, at.PUBLIC_CIDR, *private):
        return
    if any(probe.address in vpc.spec.get("egressAddresses", ()) for vpc in config.all("Vpc")):
        return

    via = "natGateway"
    source = at.NODES[pod.node]
    if address := gateway.spec.get("egressAddress"):
        is_own = address in config.spec("Vpc", pod.vpc).get("egressAddresses", ())
        if not is_own or not config.get("Holder", address):
            return
        via = "egressAddress"
        source = address

    if _is_routed(config, probe.address):
        return

    routed = Grade.MUST
    if "allowedDomains" in gateway.spec:
        patterns = names.patterns_at_port(gateway.spec["allowedDomains"], probe.port)
        granting = names.granting_names(pod.vpc, patterns, probe.address)
        if not granting:
            return
        via += " by name"
        is_forwarded = any(names.is_forwarded(config, pod, name) == Grade.MUST for name in granting)
        if not is_forwarded or policies.allows_dns(config, pod) != Grade.MUST:
            routed = Grade.MAY  # only by an earlier lookup, or by that of another Pod

    egress = allows(config, pod, "egress", Peer(probe.address, probe.port, probe.protocol))
    if probe.address not in at.EGRESS_ADDRESSES:
        yield Path(at.OUTSIDE, via, source, routed, egress)
        return

    # While no Vpc lists the address, only the node that has it knows that it is a node's.
    exit_node = config.spec("Holder", source).get("node", pod.node)
    for node in at.NODES:
        if node != exit_node:
            yield Path(node, via, source, Grade.MAY, egress)


def _dialled_service(config, probe, vpc, via):
    """Return the Service at the probe's address and port, if the Vpc may call it there."""
    service = None
    if via == "node":
        service = services.service_with(config, "nodePort", probe.port)
        if service and service.vpc != vpc:
            return None
    elif via == "service" and probe.port == at.SERVICE_PORT:
        service = services.service_with(config, "clusterIP", probe.address)
    elif via == "vpcEndpoint" and probe.port == at.SERVICE_PORT:
        for endpoint in config.of_vpc("VpcEndpoint", vpc):
            if endpoint.spec["address"] == probe.address:
                service = services.service_of(config, endpoint)
    return service if services.may_call(config, vpc, service, by_endpoint=via == "vpcEndpoint") else None


def service_dialled_by(config, probe):
    """Return the Service that a Pod in a Subnet reaches with this probe, or None."""
    pod = config.get("Pod", probe.sender)
    return pod and _dialled_service(config, probe, pod.vpc, route(config, pod, probe.address).via)


def _to_own_backend(config, probe, pod, via, backend):
    if backend.life == pod.life:
        path = Path(pod.life, f"{via} hairpin", at.ANYWHERE)
    else:
        path = _between_pods(config, pod, backend, via, PORT, probe.protocol)

    if via == "node" and not services.snat_cidr(config, pod.vpc):  # the Vpc is not ready
        return path._replace(route=Grade.MAY)
    return path


def _to_ordinary_backend(config, probe, pod, via, backend):
    source = at.NODE_BRIDGES[pod.node] if backend.node == pod.node else at.NODES[pod.node]
    server = Peer(backend.address, PORT, probe.protocol, backend)
    if via == "vpcEndpoint":
        server = server._replace(before_dnat=(probe.address, probe.port))
    egress = _egress_to_other_vpc(config, pod, server)
    return Path(backend.life, f"{via} to the cluster", source, egress=egress)


def _to_foreign_backend(config, probe, is_open, pod, via, service, backend):
    server = Peer(backend.address, PORT, probe.protocol, backend, before_dnat=(probe.address, probe.port))
    egress = _egress_to_other_vpc(config, pod, server)

    provider = services.provider_spec(config, service.vpc)
    has_callers = provider.get("callerAddresses") and service.spec.get("callerAddresses")
    if has_callers:
        path = _from_address(config, probe, backend, f"{via} with caller address", at.CALLER_POOL)
        yield path._replace(source=CallerRange(pod.vpc_life), egress=egress)

    # Turning caller addresses on leaves TCP connections as they are.
    if not has_callers or (is_open and probe.protocol == "tcp"):
        path = _from_address(
            config, probe, backend, f"{via} with SNAT", services.snat_cidr(config, service.vpc)
        )
        yield path._replace(egress=egress)


def _egress_to_other_vpc(config, pod, server):
    client = Peer(pod.address, PORT, server.protocol, pod)
    admitted = policies.admits_foreign_client(config, server.pod, client)
    return min(allows(config, pod, "egress", server), admitted)


def _from_address(config, probe, backend, via, source):
    """Return the Path of a client that no selector matches. No drawn `ipBlock` splits `source`."""
    client = Peer(source.partition("/")[0], PORT, probe.protocol)
    return Path(backend.life, via, source, ingress=allows(config, backend, "ingress", client))


# Other clients


def _from_cluster_network(config, probe, is_open, node, own_address):
    """Yield the Paths of an ordinary Pod, or of a process of the node."""
    if service := _dialled_service(config, probe, DEFAULT, "vpcEndpoint"):
        yield from _through_cluster_endpoint(config, probe, is_open, node, service)
    elif opened := [*_to_cluster_port(config, probe), *_to_cluster_ip(config, probe, is_open, node)]:
        yield from opened
    elif at.node_at(probe.address) == node:
        yield from _to_node_port(config, probe, is_open, own_address, is_in_cluster=True)
    else:  # the rig's CNI plugin masquerades
        yield from _to_node_port(config, probe, is_open, at.NODES[node], is_in_cluster=True)


def _through_cluster_endpoint(config, probe, is_open, node, service):
    only_on = node if service.spec.get("internalLocal") else None
    source = services.snat_cidr(config, service.vpc)
    for backend in services.backends(config, service, probe.protocol, is_open=is_open, only_on=only_on):
        if not backend.is_ordinary:
            yield _from_address(config, probe, backend, "vpcEndpoint of the cluster", source)


def _is_routed(config, address):
    return inside(address, *config.spec("Routed", DEFAULT).get("cidrs", ()))


def _to_cluster_port(config, probe):
    if probe.protocol != "tcp" or not _is_routed(config, probe.address):
        return
    for pod in config.all("Pod"):
        ports = config.spec("Subnet", pod.subnet).get("clusterPorts", ())
        source = services.snat_cidr(config, pod.vpc)
        if pod.address == probe.address and probe.port in ports and source:
            yield _from_address(config, probe, pod, "clusterPorts", source)


def _to_cluster_ip(config, probe, is_open, node):
    by_endpoint = list(_to_served_cluster_ip(config, probe, is_open, node))
    yield from by_endpoint
    if probe.address not in at.CLUSTER_IPS or probe.port != at.SERVICE_PORT:
        return

    service = services.service_with(config, "clusterIP", probe.address)
    if is_open:  # after its DNAT, it is a connection to the Pod's own address, whatever the Service does
        pods = config.all("Pod")
    elif by_endpoint or not services.is_served(config, service):
        return
    else:
        only_on = node if service.spec.get("internalLocal") else None
        ready = services.backends(config, service, probe.protocol, is_open=False, only_on=only_on)
        pods = [pod for pod in ready if config.spec("Subnet", pod.subnet).get("serveClusterIPs")]

    for pod in pods:
        for path in _to_cluster_port(config, probe._replace(address=pod.address, port=PORT)):
            yield path._replace(via="serveClusterIPs", route=Grade.MAY if is_open else Grade.MUST)


def _to_served_cluster_ip(config, probe, is_open, node):
    service = services.service_with(config, "clusterIP", probe.address)
    if (probe.port, probe.protocol) != (at.SERVICE_PORT, "tcp"):
        return
    if not services.may_call(config, DEFAULT, service, by_endpoint=True):
        return

    for endpoint in config.of_vpc("VpcEndpoint", DEFAULT):
        # Open connections continue when the field is turned off.
        is_served = endpoint.spec.get("serveClusterIP") or is_open
        if is_served and services.service_of(config, endpoint) is service:
            routed = Grade.MUST if endpoint.spec.get("serveClusterIP") else Grade.MAY
            for path in _through_cluster_endpoint(config, probe, is_open, node, service):
                yield path._replace(via="serveClusterIP", route=routed)


def _to_node_port(config, probe, is_open, client, *, is_in_cluster=False):
    node = at.node_at(probe.address)
    service = services.service_with(config, "nodePort", probe.port)
    if not node or not services.is_served(config, service):
        return
    provider = services.provider_spec(config, service.vpc)
    if not provider.get("nodePorts"):
        return

    # Open flows continue when the traffic policy changes.
    is_preserved = service.spec.get("externalLocal")
    snat = services.snat_cidr(config, service.vpc)
    found = []
    if is_preserved or is_open:
        for backend in services.backends(config, service, probe.protocol, is_open=is_open, only_on=node):
            found.append(_from_address(config, probe, backend, "nodePort with client address", client))
    if snat and (not is_preserved or is_open or is_in_cluster):
        for backend in services.backends(config, service, probe.protocol, is_open=is_open):
            found.append(_from_address(config, probe, backend, "nodePort", snat))

    # Decision 0050 has the cases in which a client of the cluster is SNATed. We accept either source.
    is_certain = snat and not (is_preserved and is_in_cluster)
    for path in found:
        yield path if is_certain else path._replace(route=Grade.MAY)
