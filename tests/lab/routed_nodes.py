"""The three nodes of bench/peers/nodes.py, with routed Subnets and ordinary Pods.

| Pod | Subnet | node |
|---|---|---|
| db, near | blue-db, routed | three, one |
| red-db | red-db, routed | three |
| blue, red | blue and red, which overlap | one |
| plain-one, plain-two | the cluster network; only node one masquerades | one, two |

Both Vpcs have a NATGateway that allows the routed range.
"""

from contextlib import contextmanager

from bench.netns import VethEnd, add_veth
from bench.peers.nodes import three_nodes
from juneau.control.api import resources as res
from juneau.control.apply import apply
from juneau.model import probe_ports

RANGE = "100.80.0.0/16"
DB, NEAR, RED_DB = "100.80.1.10", "100.80.1.11", "100.80.2.10"
OVERLAPPING = "10.80.0.9"
SNAT_CIDR = "10.80.9.0/24"
CLUSTER_IP = "10.96.0.61"
PORT = 8000
"""The port of the Service `db`, and the one that the kubelet probes at `near`."""

_ROUTED = {"blue": "100.80.1.0/24", "red": "100.80.2.0/24"}
_MASQUERADE = """table ip cluster { chain out {
    type nat hook postrouting priority srcnat; ip saddr 10.244.0.0/16 ip daddr != 10.244.0.0/16 masquerade;
}; }"""


@contextmanager
def routed_nodes():
    with three_nodes() as nodes:
        for vpc in _ROUTED:
            nodes.add_vpc(vpc)
            nodes.apply(res.Subnet, f"{vpc}-nodes", vpc=vpc, cidr=SNAT_CIDR)
            nodes.apply(res.Vpc, vpc, service={"provider": {"natSourceSubnet": f"{vpc}-nodes"}})
            nodes.apply(res.NATGateway, vpc, vpc=vpc, allowedPrivateCIDRs=["100.64.0.0/10"])
            set_ports(nodes, vpc)
            nodes.add_pod(vpc, vpc, "one", OVERLAPPING)

        nodes.add_pod("db", "blue-db", "three", DB)
        nodes.add_pod("red-db", "red-db", "three", RED_DB)
        nodes.add_pod("near", "blue-db", "one", NEAR, probes={probe_port(nodes): PORT})
        set_service(nodes, has_backend=True)

        for number, node in enumerate(("one", "two"), 1):
            _add_ordinary_pod(nodes, node, f"10.244.{number}")
            nodes.shell(node, "sysctl -qw net.ipv4.conf.all.rp_filter=1")
        nodes.shell("one", f"nft '{_MASQUERADE}'")

        set_ranges(nodes, RANGE)
        yield nodes


def probe_port(nodes):
    return probe_ports.ports_of(nodes.call(nodes.store.get(res.Vpc, "blue")).status.vpc_id)[0]


def set_ranges(nodes, *cidrs):
    service = {"provider": {"natSourceSubnet": "default"}}
    nodes.apply(
        res.Vpc, "default", service=service, endpointPool={"cidrs": ["10.79.0.0/24"]}, routedCIDRs=cidrs
    )
    nodes.settle()


def set_ports(nodes, vpc, *ports, **spec):
    nodes.apply(res.Subnet, f"{vpc}-db", vpc=vpc, cidr=_ROUTED[vpc], clusterPorts=ports, **spec)
    nodes.settle()


def set_endpoint(nodes, *, serves_cluster_ip):
    service = {"namespace": "default", "name": "db"}
    nodes.apply(res.VpcEndpoint, "db", vpc="default", service=service, serveClusterIP=serves_cluster_ip)
    nodes.settle()


def service_objects():
    """Return the Service `db` of Vpc blue, and its EndpointSlice."""
    name = {"name": "db", "namespace": "default"}
    service = {
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": name | {"annotations": {f"{res.ANNOTATION}vpc": "blue"}},
        "spec": {"clusterIP": CLUSTER_IP, "ports": [{"port": PORT}]},
    }
    backends = {
        "apiVersion": "discovery.k8s.io/v1",
        "kind": "EndpointSlice",
        "metadata": name
        | {"labels": {"kubernetes.io/service-name": "db", f"{res.ANNOTATION}in-vpc": "blue"}},
        "addressType": "IPv4",
        "endpoints": [{"addresses": [DB], "nodeName": "three", "targetRef": {"kind": "Pod", **name}}],
        "ports": [{"port": PORT}],
    }
    return service, backends


def set_service(nodes, *, has_backend):
    service, backends = service_objects()
    if not has_backend:
        backends["endpoints"] = []
    for each in (service, backends):
        nodes.call(apply(nodes.store, res.BY_KIND[each["kind"]].model_validate(each)))


def set_backends(nodes, ports, *ready, unready=()):
    """Give the Service `db` these addresses. `ports` has the target port for each of its ports."""
    service, backends = service_objects()
    service["spec"]["ports"] = [{"name": f"p{port}", "port": port} for port in ports]
    backends["ports"] = [{"name": f"p{port}", "port": target} for port, target in ports.items()]
    backends["endpoints"] = [
        {"addresses": [ip], "conditions": {"ready": ip in ready}} for ip in (*ready, *unready)
    ]
    for each in (service, backends):
        nodes.call(apply(nodes.store, res.BY_KIND[each["kind"]].model_validate(each)))
    nodes.settle()


def _add_ordinary_pod(nodes, node, network):
    name = f"plain-{node}"
    inside = VethEnd("eth0", nodes.add_namespace(name), f"{network}.2/24")
    add_veth(VethEnd("cni0", nodes.netns[node], f"{network}.1/24"), inside, mtu=1500)
    nodes.shell(name, f"ip route add default via {network}.1")
