"""Run services in a simulated network, as on nodes, for Pods of several VPCs with the same addresses.

    with ServiceNetwork(Greet(), seed=1) as net:
        blue, green = net.pod("blue"), net.pod("green")  # both 10.80.0.10
        net.run(ask(), on=blue, timeout=60)  # connects to ("greet", 7000)

Services run with the node's own `ServiceManager` and `Registry`. Only the packet plane is replaced: the wire
of the simulated network joins each Pod to its node's stack for its VPC. See docs/services/test.md. To read
the code, start with `network`, and then read `node`.
"""

from juneau.testing.handler_checks import ServiceDefect
from juneau.testing.services.network import CIDR as CIDR
from juneau.testing.services.network import FIRST_POD as FIRST_POD
from juneau.testing.services.network import FIRST_VNI as FIRST_VNI
from juneau.testing.services.network import LOGS as LOGS
from juneau.testing.services.network import ServiceNetwork
from juneau.testing.services.node import Node

__all__ = ["Node", "ServiceDefect", "ServiceNetwork"]
