"""A Vpc whose Pod has egress through a NATGateway, for a simulated cluster."""

from tests.cli.simulated_cluster import core, network, ours, pod

BLUE = [*network("blue", "10.80.0.0/24"), pod("client", "blue", "10.80.0.10")]
API = core("Service", "kubernetes", spec={"clusterIP": "10.96.0.1", "ports": [{"port": 443}]})
GATEWAY = ours("NATGateway", "out", vpc="blue")
ROUTE = {"dst": "0.0.0.0/0", "via": {"type": "natGateway", "natGateway": "out"}}
TABLE = ours("RouteTable", "blue", vpc="blue", routes=[ROUTE])
