"""The rig's addresses and names. They exist only in its namespaces, which have no route to the machine."""

from functools import cache
from ipaddress import ip_address, ip_network

NODES = {"one": "192.0.2.1", "two": "192.0.2.2", "three": "192.0.2.3"}
NODE_POD_CIDRS = {"one": "10.244.1.0/24", "two": "10.244.2.0/24", "three": "10.244.3.0/24"}
NODE_BRIDGES = {"one": "10.244.1.1", "two": "10.244.2.1", "three": "10.244.3.1"}
EGRESS_ADDRESSES = ["192.0.2.50", "192.0.2.51"]
POD_CIDR = "10.244.0.0/16"
SERVICE_CIDR = "10.96.0.0/12"
CLUSTER_ENDPOINT_POOL = "10.79.0.0/24"
CALLER_POOL = "240.0.0.0/4"
API_CLUSTER_IP = "10.96.0.1"
ANYWHERE = "0.0.0.0/0"

# Few values, so that histories reuse them.
SUBNET_CIDRS = [f"10.{number}.0.0/24" for number in range(80, 85)]
ROUTED_CIDRS = ["10.80.0.0/16", "10.81.0.0/16", "10.82.0.0/15", "10.84.0.0/24"]
CLUSTER_IPS = [f"10.96.0.{number}" for number in range(20, 26)]
ENDPOINT_POOL = "10.90.0.0/28"
ENDPOINT_ADDRESSES = ["10.90.0.2", "10.90.0.3"]
NODE_PORTS = [30080, 30081]

PORT = 7000
"""Every Pod and machine answers at this port, over TCP and UDP."""
SERVICE_PORT = 80

OUTSIDE = "outside"
"""The machine outside the cluster. It receives whatever leaves a node, and has the following addresses."""
PUBLIC_CIDR = "11.0.0.0/24"
OUTSIDE_CLIENT = "11.0.0.2"
PUBLIC_SERVER = "11.0.0.10"
SECOND_SERVER = "11.0.0.11"
API_SERVER = "11.0.0.20"
NAMESERVER = "11.0.0.53"
PRIVATE_SERVER = "192.168.7.10"
SITE = "192.168.7.0/24"
"""Each Pod in a Subnet answers for this range too, as a router's site would, if it gets such a packet."""
LINK_LOCAL_SERVER = "169.254.7.10"

UPSTREAM_NAMES = {
    "public.example.test": PUBLIC_SERVER,
    "second.example.test": SECOND_SERVER,
    "private.example.test": PRIVATE_SERVER,
    "node.example.test": NODES["one"],
}
ENDPOINT_NAME = "api.endpoint.test"
ZONE = "corp.test"
RECORD_NAME = f"db.{ZONE}"


@cache
def inside(address, *cidrs):
    return any(ip_address(address) in ip_network(cidr) for cidr in cidrs)


def node_at(address):
    return next((node for node, own in NODES.items() if own == address), None)


def is_blocked(address):
    """Whether NAT gateways and the HTTP proxy refuse an address, whatever a tenant allows."""
    if address in (*NODES.values(), API_SERVER):
        return True
    return inside(address, POD_CIDR, SERVICE_CIDR, CLUSTER_ENDPOINT_POOL, CALLER_POOL, "169.254.0.0/16")
