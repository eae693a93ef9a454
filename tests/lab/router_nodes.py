"""The three nodes of bench/peers/nodes.py, with two tenants that each have a site behind a router.

| Pod | Subnet | node | |
|---|---|---|---|
| blue, other | blue | one, three | clients |
| vpn | blue-edge | two | a router |
| near | blue | one | a router in its client's Subnet and on its node |
| red, red-vpn | red, red-edge | one, two | with the addresses of `blue` and `vpn` |
| green | green | two | in a peer of blue |

A veth with a small MTU stands for each router's tunnel. Behind it, `blue-site` or `red-site` has HOST.
"""

import socket
from contextlib import contextmanager, suppress

from bench.netns import VethEnd, add_veth
from bench.peers.nodes import SERVER, three_nodes
from juneau.control.api import resources as res
from juneau.node.observe import client
from tests.timing.waiting import WAIT_TIMEOUT_S, wait_until

SITE, HOST = "192.168.7.0/24", "192.168.7.10"
CLUSTER_IP = "10.96.0.61"
PODS = {
    "blue": ("blue", "one", "10.80.0.9"),
    "other": ("blue", "three", "10.80.0.13"),
    "vpn": ("blue-edge", "two", "10.80.1.20"),
    "near": ("blue", "one", "10.80.0.20"),
    "red": ("red", "one", "10.80.0.9"),
    "red-vpn": ("red-edge", "two", "10.80.1.20"),
    "green": ("green", "two", "10.90.0.99"),
}
ADDRESS = {name: address for name, (_, _, address) in PODS.items()}
PEER = {"dst": "10.90.0.0/24", "via": {"type": "vpcPeering", "vpcPeering": "link"}}
_SILENCE_S = 0.2


def via_router(dst, service="blue-vpn"):
    return {"dst": dst, "via": {"type": "router", "router": {"namespace": "default", "name": service}}}


def via_gateway(vpc):
    return {"dst": "0.0.0.0/0", "via": {"type": "natGateway", "natGateway": vpc}}


USUAL = via_gateway("blue"), PEER, via_router(SITE), via_router(f"{SERVER}/32")
"""Without the last route, the gateway would reach SERVER."""


@contextmanager
def router_nodes():
    with three_nodes() as nodes:
        rig = Rig(nodes)
        rig.build()
        yield rig


class Rig:
    def __init__(self, nodes):
        self.nodes = nodes

    def build(self):
        nodes = self.nodes
        for vpc in ("blue", "red"):
            nodes.add_vpc(vpc)
            nodes.apply(res.RouteTable, f"{vpc}-edge", vpc=vpc)
            nodes.apply(res.Subnet, f"{vpc}-edge", vpc=vpc, cidr="10.80.1.0/24", routeTable=f"{vpc}-edge")
            nodes.add_namespace(f"{vpc}-site")
        nodes.apply(res.Vpc, "green")
        nodes.apply(res.Subnet, "green", vpc="green", cidr=PEER["dst"])
        nodes.apply(res.VpcPeering, "link", vpcs=["blue", "green"])
        self.set_routes(PEER | {"dst": "10.80.0.0/24"}, PEER | {"dst": "10.80.1.0/24"}, vpc="green")
        nodes.apply(res.RouteTable, "blue-edge", vpc="blue", routes=[via_gateway("blue"), PEER])

        for name, place in PODS.items():
            nodes.add_pod(name, *place, labels={"app": name})
        for router, site in ("vpn", "blue-site"), ("near", "blue-site"), ("red-vpn", "red-site"):
            ends = (
                VethEnd("tunnel", nodes.netns[router], "192.168.7.1/24"),
                VethEnd(router, nodes.netns[site], f"{HOST}/32"),
            )
            add_veth(*ends, mtu=1450)
            # Only the router knows the smaller MTU, so the MSS does not hide it.
            nodes.shell(
                router, f"sysctl -qw net.ipv4.ip_forward=1; ip route change {SITE} dev tunnel mtu lock 1300"
            )

        self.activate("red-vpn", "red")
        self.set_routes(via_router(SITE, "red-vpn"), vpc="red")
        self.set_service("web", "blue", "blue", clusterIP=CLUSTER_IP, ports=[{"port": 80}])

    def reset(self):
        self.nodes.apply(res.Vpc, "blue", service={"internal": True})
        for kind in (res.NetworkPolicy, res.ClusterNetworkPolicy):
            for each in self.nodes.call(self.nodes.store.list(kind)).items:
                self.delete(kind, each.name)
        self.activate("vpn")
        self.set_routes(*USUAL)

    # Changes. Each returns when the nodes have applied it.

    def apply(self, kind, name, **spec):
        self.nodes.apply(kind, name, **spec)
        self.settle()

    def delete(self, kind, name):
        self.nodes.call(self.nodes.store.delete(kind, name, "default" if kind.namespaced else ""))
        self.settle()

    def set_routes(self, *routes, vpc="blue"):
        self.apply(res.RouteTable, vpc, vpc=vpc, routes=routes)

    def isolate(self, pod, **spec):
        self.apply(res.NetworkPolicy, pod, podSelector={"matchLabels": {"app": pod}}, **spec)

    def activate(self, router, vpc="blue"):
        self.nodes.shell(f"{vpc}-site", f"ip route replace default via 192.168.7.1 dev {router} onlink")
        self.set_service(f"{vpc}-vpn", vpc, router)

    def set_service(self, name, vpc, *pods, **spec):
        names = {"name": name, "namespace": "default"}
        service = {
            "metadata": names | {"annotations": {f"{res.ANNOTATION}vpc": vpc}},
            "spec": spec or {"clusterIP": "None"},
        }
        backends = {
            "metadata": names | {"labels": {res.SERVICE_NAME_LABEL: name, f"{res.ANNOTATION}in-vpc": vpc}},
            "addressType": "IPv4",
            "endpoints": [
                {"addresses": [ADDRESS[pod]], "targetRef": names | {"kind": "Pod", "name": pod}}
                for pod in pods
            ],
            "ports": spec.get("ports", []),
        }
        self.nodes._apply(res.Service.model_validate(service))
        self.nodes._apply(res.EndpointSlice.model_validate(backends))
        self.settle()

    def restart(self, node, *checkout):
        if node in self.nodes.daemons:
            self.nodes.stop_daemon(node)
        self.nodes.start_daemon(node, *checkout)
        self.nodes.settle()

    def settle(self):
        """Also wait for the kinds that `Nodes.settle` leaves out, because a node may watch only a part."""
        self.nodes.settle()
        wait_until(lambda: all(map(self._has_objects_of_blue, self.nodes.daemons)))
        self.nodes.settle()

    def _has_objects_of_blue(self, node):
        rows = client.get(self.nodes.control(node), "applied", timeout_s=WAIT_TIMEOUT_S)
        versions = {tuple(row["has"]): row["version"] for row in rows if "has" in row}
        for key in (
            res.Key("Service", "blue-vpn", "default"),
            res.Key("EndpointSlice", "blue-vpn", "default"),
            res.Key("ClusterNetworkPolicy", "admin"),
        ):
            stored = self.nodes.store.objects.at(key)
            if versions.get(key) != (stored.metadata.resource_version if stored else None):
                return False
        return True

    # Traffic

    def udp(self, place, source=""):
        opened = self.nodes.inside(place, lambda: socket.socket(type=socket.SOCK_DGRAM))
        opened.setsockopt(socket.SOL_IP, socket.IP_TRANSPARENT, 1)
        opened.settimeout(_SILENCE_S)
        opened.bind((source, 0))
        return opened

    def arrives(self, sender, receiver, address=None, *, source="", size=4):
        with self.udp(receiver) as inbox, self.udp(sender, source) as out, suppress(TimeoutError):
            out.sendto(bytes(size), (address or ADDRESS.get(receiver, HOST), inbox.getsockname()[1]))
            return len(inbox.recv(65_535)) == size
        return False

    def wait_arrives(self, *ends, **options):
        wait_until(lambda: self.arrives(*ends, **options))

    @contextmanager
    def connection(self, sender, receiver, address=None):
        target = address or ADDRESS.get(receiver, HOST), 80
        with self.nodes.inside(receiver, lambda: socket.create_server(("", 80))) as listener:
            listener.settimeout(WAIT_TIMEOUT_S)
            with (
                self.nodes.inside(sender, lambda: socket.create_connection(target, WAIT_TIMEOUT_S)) as near,
                listener.accept()[0] as far,
            ):
                far.settimeout(WAIT_TIMEOUT_S)
                yield near, far

    def seen_source(self, *ends):
        with self.connection(*ends) as (_, far):
            return far.getpeername()[0]

    def drops(self, node, counter):
        return client.get(self.nodes.control(node), "drops")["plane"].get(counter, 0)
