"""Draws the steps of a history: what users ordinarily do, with faults between.

An *action* is a method that yields steps. It sees the effect of each before it draws the next, and admission
may refuse any. So a seed alone does not repeat a history.
"""

import random
from contextlib import suppress
from itertools import combinations, count

from tests.histories.model import addresses as at
from tests.histories.model.config import DEFAULT
from tests.histories.model.services import service_of, snat_cidr

_VPCS = ["red", "blue", "green", "grey"]
"""Each has a namespace of its name."""
_COMMON = "common"
"""A namespace with Pods of all Vpcs, and the name of a Subnet that any Vpc may have."""
_LATE_SUBNETS = ["late", "revoked"]
"""Subnets that are created after a namespace's label has named them."""
_APPS = ["web", "web", "db"]
_MAX_PODS = 14
_ALL_SUBNETS = "10.80.0.0/13"
_PRIVATE_CIDRS = ["192.168.7.0/24", "192.0.2.0/24", "10.0.0.0/8"]
_DOMAINS = [
    "public.example.test",
    f"public.example.test:{at.PORT}",
    f"*.example.test:{at.PORT}",
    f"second.example.test:{at.PORT}",
    f"*.{at.ZONE}:{at.PORT}",
]
_DELAYED_KINDS = [
    *("Vpc", "Subnet", "RouteTable", "NATGateway", "Service", "EndpointSlice", "NetworkInterface"),
    *("NetworkPolicy", "ClusterNetworkPolicy", "VpcEndpoint", "ServiceNATAttachment"),
]
_KINDS_OF_A_VPC = [
    *("DNSRecord", "DNSZone", "VpcEndpoint", "VpcPeering", "TransitGatewayAttachment"),
    *("NATGateway", "RouteTable"),
]


class _NoChoice(Exception):
    """An action needs an object or a free name, and there is none."""


class Draw:
    def __init__(self, seed, timeline, sandboxes):
        self._seed = seed
        self._random = random.Random(seed)
        self._timeline = timeline
        self._sandboxes = sandboxes
        self._cluster_endpoint_numbers = count(2)

    def history(self, rounds):
        """Yield a start with most features in use, and then rounds of changes, each with a check."""
        usual_weights = {
            self.add_tenant: 1,
            self.replace_tenant: 1.5,
            self.reinstall_tenant: 3,
            self.put_vpc: 3,
            self.revoke_namespace: 2,
            self.relabel_namespace: 2,
            self.add_subnet: 2,
            self.replace_subnet: 1.5,
            self.start_pod: 3,
            self.start_ordinary_pod: 1,
            self.start_isolated_pod: 1.5,
            self.stop_pod: 2,
            self.replace_pod: 3,
            self.change_pod: 5,
            self.peer: 3,
            self.attach: 3,
            self.switch_table: 2,
            self.change_routes: 2,
            self.put_gateway: 4,
            self.put_router: 3,
            self.move_address: 1,
            self.put_service: 4,
            self.put_endpoint: 3,
            self.put_cluster_endpoint: 1,
            self.serve_cluster_ip: 1.5,
            self.route_subnet: 3,
            self.unroute: 1,
            self.put_policy: 5,
            self.put_cluster_policy: 3,
            self.put_zone: 1,
            self.delete_object: 5,
            self.recreate_object: 3,
        }
        # Each history has its own mix, because some faults need many steps of one kind.
        weights = [weight * self._one([0.2, 1, 1, 3]) for weight in usual_weights.values()]

        yield from self._start()
        for _ in range(rounds):
            actions = self._random.choices(list(usual_weights), weights, k=self._one([1, 2, 3, 5]))
            for _ in range(self._one([0, 1, 1, 2])):
                actions.insert(self._one([0, 0, self._random.randint(0, len(actions))]), self.fault)
            for action in actions:
                with suppress(_NoChoice):
                    yield from action()
                if self._chance(0.6):
                    yield ["wait"]
            yield ["check"]

    def _start(self):
        # A daemon takes seconds to start, so five seeds in a row begin with the same release.
        yield ["roll_out", "three", "previous" if self._seed % 10 >= 5 else "current"]
        for address in at.EGRESS_ADDRESSES:
            yield ["move_address", address, self._one(at.NODES)]

        for action in (
            *(self.add_tenant, self.add_tenant, self.add_tenant, self.start_ordinary_pod),
            *(self.peer, self.attach, self.put_gateway, self.put_gateway, self.put_zone),
            *(self.put_router, self.put_router),
            *(self.put_endpoint, self.put_endpoint, self.put_endpoint, self.put_cluster_endpoint),
            *(self.serve_cluster_ip, self.route_subnet, self.route_subnet),
        ):
            with suppress(_NoChoice):
                yield from action()
        yield ["check"]

    @property
    def _now(self):
        return self._timeline.now

    def _one(self, choices):
        choices = list(choices)
        if not choices:
            raise _NoChoice
        return self._random.choice(choices)

    def _some(self, choices, probability=0.5):
        return [each for each in choices if self._chance(probability)]

    def _chance(self, probability):
        return self._random.random() < probability

    def _any(self, kind):
        return self._one(self._now.all(kind))

    def _mostly_of_provider(self, kind):
        objects = self._now.all(kind)
        of_providers = [each for each in objects if snat_cidr(self._now, each.vpc)]
        return self._one(objects + of_providers * 5)

    def _free_name(self, kind, names):
        return self._one(name for name in names if not self._now.get(kind, name))

    def _free_or_own_name(self, kind, names, vpc):
        return self._one(name for name in names if self._now.spec(kind, name).get("vpc", vpc) == vpc)

    def _edit(self, kind, name, **fields):
        """Return a step that sets fields, and removes those that are None."""
        spec = self._now.spec(kind, name) | fields
        return ["put", kind, name, {key: value for key, value in spec.items() if value is not None}]

    def fault(self):
        node = self._one(at.NODES)
        expires = self._chance(0.3)
        weighted = [
            (10, ["pause", node]),
            (10, ["delay", node, "all", expires]),
            (10, ["delay", node, self._one(_DELAYED_KINDS), expires]),
            (4, ["delay", "controller", "all", expires]),
            (4, ["kill", "controller"]),
            (1, ["kill", node]),
            (1, ["roll_out", "three", self._one(["previous", "current"])]),
        ]
        weights, faults = zip(*weighted, strict=True)
        yield from self._random.choices(faults, weights)

    # Vpcs and Subnets

    def add_tenant(self, cidr=None):
        vpc = self._free_name("Vpc", _VPCS)
        yield from self.put_vpc(vpc)
        yield from self.add_subnet(vpc, f"{vpc}-a", cidr)
        yield from self.put_service(vpc)

    def replace_tenant(self):
        vpc = self._any("Vpc").name
        cidrs = self._cidrs(vpc)
        yield from self._delete_tenant(vpc, self._some(["Service"], 0.7))
        yield from self.add_tenant(self._one([None, *cidrs, *cidrs]))

    def reinstall_tenant(self):
        """Remove a tenant with all grants, and bring back its names and addresses, while one watch lags."""
        subnet = self._mostly_of_provider("Subnet")
        vpc = subnet.vpc
        before = self._now
        node = self._one(at.NODES)
        kind = self._one(["VpcEndpoint", "VpcEndpoint", "Service", "Service", "NATGateway"])
        yield ["delay", node, kind, self._chance(0.3)]

        for endpoint in before.all("VpcEndpoint"):
            if service_of(before, endpoint) in before.of_vpc("Service", vpc):
                yield ["delete", "VpcEndpoint", endpoint.name]
        for service in before.all("Service"):
            if vpc in service.spec["consumers"]:
                yield ["put", "Service", service.name, service.spec | {"shared": False, "consumers": []}]
        yield from self._delete_tenant(vpc, ["Service"])

        yield ["put", "Vpc", vpc, before.spec("Vpc", vpc)]
        for each in before.of_vpc("Subnet", vpc):
            yield ["put", "Subnet", each.name, {"vpc": vpc, "cidr": each.spec["cidr"]}]
        for each in before.of_vpc("Service", vpc):
            yield ["put", "Service", each.name, each.spec | {"shared": False}]
        for each in before.of_vpc("NATGateway", vpc):
            yield ["put", "NATGateway", each.name, {"vpc": vpc, "allowedDomains": _DOMAINS[:1]}]
            yield from self._add_routes(vpc, [at.ANYWHERE], "natGateway", each.name)
        yield from self.start_pod(subnet, node)
        yield from self.start_pod(subnet)  # waiting for this one gives the first one time to start

    def _delete_tenant(self, vpc, further_kinds):
        for subnet in self._now.of_vpc("Subnet", vpc):
            yield from self._delete_subnet(subnet.name)
        for kind in _KINDS_OF_A_VPC + further_kinds:
            for each in self._now.all(kind):
                is_main_table = (kind, each.name) == ("RouteTable", vpc)
                if vpc in (each.vpc, each.spec.get("zone"), *each.vpc_lives) and not is_main_table:
                    yield ["delete", kind, each.name]
        yield ["delete", "Vpc", vpc]

    def put_vpc(self, vpc=None):
        vpc = vpc or self._any("Vpc").name
        provider = {
            "natSourceSubnet": self._one(
                [each.name for each in self._now.of_vpc("Subnet", vpc)] or [f"{vpc}-a"]
            ),
            "nodePorts": self._chance(0.6),
            "callerAddresses": self._chance(0.6),
        }
        service = {"provider": provider, "consume": True}
        if self._chance(0.45):
            service = self._one([None, {"internal": True}, {"consume": True}, {"provider": provider}])

        virtual_services = {}
        if self._chance(0.25):
            virtual_services["dns"] = {"allow": self._some(at.UPSTREAM_NAMES)}
        if self._chance(0.3):
            allowed = [self._one([at.PUBLIC_CIDR, f"{at.PUBLIC_SERVER}/32"]), *self._some(_PRIVATE_CIDRS)]
            virtual_services["proxy"] = {"enabled": True, "allow": allowed}

        yield self._edit(
            "Vpc",
            vpc,
            service=service,
            endpointPool={"cidrs": [at.ENDPOINT_POOL]},
            apiServer=self._chance(0.3),
            virtualServices=virtual_services,
            allowedNamespaces=None,
        )

    def revoke_namespace(self):
        # A Pod that has not started yet would never start.
        yield ["wait"]
        if not all(sandbox.pod.address for sandbox in self._sandboxes.values()):
            return
        pod = self._one(pod for pod in self._now.all("Pod") if not pod.is_ordinary)
        term = {"key": "kubernetes.io/metadata.name", "operator": "NotIn", "values": [pod.namespace]}
        yield self._edit("Vpc", pod.vpc, allowedNamespaces={"matchExpressions": [term]})

    def relabel_namespace(self):
        """Let a namespace's label go through slips and decisions, with faults between, and then remove it."""
        # A check ends all faults, and lets all Pods start. One that has not started would never start.
        yield ["check"]
        pod = self._one(pod for pod in self._now.all("Pod") if pod.namespace != _COMMON)
        namespace = pod.namespace
        vpc_spec = self._now.spec("Vpc", pod.vpc)

        # The previous release takes a slip for a decision.
        has_previous = bool(self._now.get("Previous", "three"))
        yield ["roll_out", "three", "current"]
        yield ["label_namespace", namespace, pod.subnet]
        yield ["check"]
        if self._chance(0.7):
            yield self._edit("Vpc", pod.vpc, byLabel=True, allowedNamespaces=None)

        for _ in range(2):
            if self._chance(0.7):
                yield self._fault_during_relabelling(pod.node)
            for _ in range(self._one([1, 2, 3])):
                yield from self._change_label(pod)
                if self._chance(0.5):
                    yield ["wait"]
            if self._chance(0.3):
                yield ["kill", pod.node]
            yield ["check"]

        yield ["label_namespace", namespace, pod.subnet]
        yield ["put", "Vpc", pod.vpc, vpc_spec]
        yield ["check"]
        yield ["label_namespace", namespace, None]
        for name in _LATE_SUBNETS:
            yield ["delete", "Subnet", name]
        if has_previous:
            yield ["roll_out", "three", "previous"]

    def _fault_during_relabelling(self, node):
        delays = [["delay", node, kind, self._chance(0.3)] for kind in ("all", "Namespace", "Subnet")]
        return self._one([*delays, ["pause", node], ["kill", node], ["kill", "controller"]])

    def _change_label(self, pod):
        """Yield a typo, a revocation, a move, or a label whose Subnet comes late and may be deleted again."""
        if self._chance(0.7):
            values = [
                "typo",
                "typo",
                "other-typo",
                "Revoked",
                "REVOKED",
                pod.subnet,
                self._any("Subnet").name,
            ]
            yield ["label_namespace", pod.namespace, self._one(values)]
            return

        name = self._one(_LATE_SUBNETS)
        vpc = self._one([pod.vpc, self._any("Vpc").name])
        yield ["label_namespace", pod.namespace, name]
        unused = [cidr for cidr in at.SUBNET_CIDRS if cidr not in self._cidrs(vpc)]
        if unused and not self._now.get("Subnet", name):
            yield ["put", "Subnet", name, {"vpc": vpc, "cidr": self._one(unused)}]
        if self._chance(0.5):
            yield ["delete", "Subnet", name]

    def add_subnet(self, vpc=None, name=None, cidr=None):
        vpc = vpc or self._any("Vpc").name
        name = name or self._free_name("Subnet", [f"{vpc}-a", f"{vpc}-b", _COMMON])
        cidr = cidr or self._one(at.SUBNET_CIDRS + at.SUBNET_CIDRS[:1] * 2)  # the first often overlaps
        yield ["put", "Subnet", name, {"vpc": vpc, "cidr": cidr}]
        if subnet := self._now.get("Subnet", name):
            for _ in range(self._one([2, 3])):
                yield from self.start_pod(subnet)

    def replace_subnet(self):
        old = self._any("Subnet")
        yield from self._delete_subnet(old.name)
        if self._chance(0.7):
            yield from self.add_subnet(cidr=old.spec["cidr"])

    def route_subnet(self):
        subnet = self._mostly_of_provider("Subnet")
        ports = self._one([[at.PORT], [at.PORT], [at.PORT, at.SERVICE_PORT], [at.SERVICE_PORT], None])
        yield self._edit("Subnet", subnet.name, clusterPorts=ports, serveClusterIPs=self._chance(0.7))

        network = subnet.spec["cidr"].partition("/")[0]
        around = [cidr for cidr in at.ROUTED_CIDRS if at.inside(network, cidr)]
        yield ["set_routed_cidrs", sorted({*around, *self._now.spec("Routed", DEFAULT).get("cidrs", ())})]

    def unroute(self):
        yield ["set_routed_cidrs", self._some(self._any("Routed").spec["cidrs"])]

    def _delete_subnet(self, subnet):
        for name, sandbox in list(self._sandboxes.items()):
            if sandbox.pod.subnet == subnet:
                yield ["stop_pod", name]
        yield ["delete", "Subnet", subnet]

    def _cidrs(self, vpc):
        return sorted(subnet.spec["cidr"] for subnet in self._now.of_vpc("Subnet", vpc))

    # Pods

    def start_pod(self, subnet=None, node=None):
        subnet = subnet or self._any("Subnet")
        namespace = _COMMON if self._chance(0.15) else subnet.vpc
        address = None
        if self._chance(0.4):
            # Another namespace would wait ten minutes for a freed address.
            host = self._one(["132", "133"] if namespace == _COMMON else ["130", "131"])
            address = subnet.spec["cidr"].replace("0/24", host)
        yield from self._new_pod(namespace, subnet.name, node, address)

    def start_ordinary_pod(self):
        yield from self._new_pod(_COMMON, DEFAULT, None, None)
        yield from self.put_service(DEFAULT)

    def start_isolated_pod(self):
        """Start a Pod on a node that has not received the Pod's policy."""
        subnet = self._any("Subnet")
        node = self._one(at.NODES)
        if self._chance(0.6):
            yield ["delay", node, "NetworkPolicy", False]
            yield from self.put_policy(subnet.vpc)
        else:
            yield ["delay", node, "ClusterNetworkPolicy", False]
            yield from self.put_cluster_policy()
        yield from self.start_pod(subnet, node)
        yield from self.start_pod(subnet)  # waiting for this one gives the first one time to start

    def _new_pod(self, namespace, subnet, node, address):
        names = [f"{namespace}/p{number}" for number in range(6)]
        name = self._one(name for name in names if name not in self._sandboxes)
        if len(self._sandboxes) < _MAX_PODS:
            yield ["start_pod", name, subnet, node or self._one(at.NODES), self._one(_APPS), address]

    def stop_pod(self):
        yield ["stop_pod", self._one(self._sandboxes)]

    def replace_pod(self):
        old = self._one(self._sandboxes.values())
        yield ["stop_pod", old.pod.name]
        subnet = old.pod.subnet
        if old.pod.namespace == _COMMON:
            subnet = self._one([DEFAULT, *self._now.names("Subnet")])
        address = old.pinned_address if subnet == old.pod.subnet else None
        yield ["start_pod", old.pod.name, subnet, self._one(at.NODES), self._one(_APPS), address]

    def change_pod(self):
        state = self._one(["ready", "ready", "unready", "terminating"])
        yield ["change_pod", self._any("Pod").name, self._one(_APPS), state]

    # Routes

    def peer(self):
        pair = self._connectable_pair()
        existing = [each.name for each in self._now.all("VpcPeering") if each.spec["vpcs"] == pair]
        name = existing[0] if existing else self._free_name("VpcPeering", ["x", "y", "z"])
        yield ["put", "VpcPeering", name, {"vpcs": pair}]
        for near, far in self._some([pair, pair[::-1]], 0.85):
            yield from self._add_routes(near, self._cidrs(far), "vpcPeering", name)

    def attach(self):
        static = {"dst": self._one([*at.SUBNET_CIDRS, _ALL_SUBNETS])}
        if self._chance(0.7):
            static["attachment"] = self._any("Vpc").name
        yield ["put", "TransitGateway", "hub", {}]
        yield self._edit(
            "TransitGatewayRouteTable", "side", transitGateway="hub", routes=self._some([static])
        )

        for vpc in self._connectable_pair():
            yield self._edit(
                "TransitGatewayAttachment",
                vpc,
                transitGateway="hub",
                vpc=vpc,
                association=self._one(["hub", "hub", "side"]),
                propagations=self._one([["hub"], ["hub", "side"], ["hub", "side"], ["side"]]),
            )
            yield from self._add_routes(vpc, [_ALL_SUBNETS], "transitGateway", "hub")

    def switch_table(self):
        subnet = self._any("Subnet")
        if table := subnet.spec.get("routeTable"):
            yield self._edit("Subnet", subnet.name, routeTable=None)
            yield ["delete", "RouteTable", table]
        else:
            table = self._free_or_own_name("RouteTable", ["t1", "t2", "t3"], subnet.vpc)
            routes = self._some(self._now.spec("RouteTable", subnet.vpc).get("routes", ()), 0.7)
            yield ["put", "RouteTable", table, {"vpc": subnet.vpc, "routes": routes}]
            yield self._edit("Subnet", subnet.name, routeTable=table)

    def change_routes(self):
        table = self._any("RouteTable")
        if self._chance(0.6):
            yield self._edit("RouteTable", table.name, routes=self._some(table.spec["routes"]))
        else:
            pinned_pods = [cidr.replace("0/24", "130/31") for cidr in at.SUBNET_CIDRS]
            cidr = self._one([at.PUBLIC_CIDR, f"{at.CLUSTER_IPS[0]}/31", *pinned_pods])
            yield from self._add_routes(table.vpc, [cidr], "blackhole")

    def put_gateway(self):
        vpc = self._any("Vpc").name
        name = self._free_or_own_name("NATGateway", ["n1", "n2", "n3"], vpc)
        spec = {"vpc": vpc, "allowedPrivateCIDRs": self._some(_PRIVATE_CIDRS)}
        if self._chance(0.45):
            spec["allowedDomains"] = self._some(_DOMAINS)
        if self._chance(0.4):
            address = spec["egressAddress"] = self._one(at.EGRESS_ADDRESSES)
            for other in self._now.all("Vpc"):
                if other.name != vpc and address in other.spec.get("egressAddresses", ()):
                    yield self._edit("Vpc", other.name, egressAddresses=None)
            yield self._edit("Vpc", vpc, egressAddresses=[address])
        yield ["put", "NATGateway", name, spec]
        yield from self._add_routes(vpc, [at.ANYWHERE], "natGateway", name)

    def put_router(self):
        service = self._one(each for each in self._now.all("Service") if each.vpc != DEFAULT)
        vpc = service.vpc if self._chance(0.85) else self._any("Vpc").name
        namespace, name = service.name.split("/")
        cidr = self._one([at.SITE, at.SITE, "192.168.0.0/16"])
        yield from self._add_routes(vpc, [cidr], "router", {"namespace": namespace, "name": name})

    def move_address(self):
        yield ["move_address", self._one(at.EGRESS_ADDRESSES), self._one([*at.NODES, None])]

    def _connectable_pair(self):
        pairs = combinations(sorted(self._now.names("Vpc")), 2)
        return self._one(
            [one, other] for one, other in pairs if not {*self._cidrs(one)} & {*self._cidrs(other)}
        )

    def _add_routes(self, vpc, cidrs, kind, target=None):
        via = {"type": kind, kind: target} if target else {"type": kind}
        added = [{"dst": cidr, "via": via} for cidr in cidrs]
        for table in sorted({each.spec.get("routeTable", vpc) for each in self._now.of_vpc("Subnet", vpc)}):
            routes = self._now.spec("RouteTable", table).get("routes", ())
            kept = [route for route in routes if route["dst"] not in cidrs]
            yield ["put", "RouteTable", table, {"vpc": vpc, "routes": kept + added}]

    # Services and names

    def put_service(self, vpc=None):
        vpc = vpc or self._any("Vpc").name
        namespace = _COMMON if vpc == DEFAULT or self._chance(0.1) else vpc
        name = f"{namespace}/{self._one(['s1', 's1', 's2'])}"
        old = self._now.spec("Service", name)
        spec = {
            "vpc": vpc,
            "app": self._one(_APPS),
            "shared": self._chance(0.75),
            "consumers": self._random.sample(_VPCS, self._one([0, 0, 2])),
            "callerAddresses": vpc != DEFAULT and self._chance(0.5),
            "internalLocal": self._chance(0.15),
            "externalLocal": self._chance(0.5),
            "affinity": self._chance(0.2),
            "nodePort": self._one([None, *self._unused("nodePort", at.NODE_PORTS)]),
            "clusterIP": old.get("clusterIP") or self._one(self._unused("clusterIP", at.CLUSTER_IPS)),
        }
        yield ["put", "Service", name, spec | dict(self._some(old.items(), 0.6))]

    def _unused(self, field, values):
        used = [service.spec[field] for service in self._now.all("Service")]
        return [value for value in values if value not in used]

    def put_endpoint(self):
        name = self._one(["e1", "e2", "e3", "e4"])
        vpc = self._now.spec("VpcEndpoint", name).get("vpc") or self._any("Vpc").name
        used = [each.spec["address"] for each in self._now.of_vpc("VpcEndpoint", vpc) if each.name != name]
        address = self._one(each for each in at.ENDPOINT_ADDRESSES if each not in used)
        yield self._endpoint(name, vpc, address, self._some([at.ENDPOINT_NAME]))

    def put_cluster_endpoint(self):
        address = self._now.spec("VpcEndpoint", "cluster").get("address", self._new_cluster_address())
        yield self._endpoint("cluster", DEFAULT, address, [])

    def serve_cluster_ip(self):
        name = self._one(["served1", "served2"])
        if not self._now.get("VpcEndpoint", name):
            service = self._mostly_of_provider("Service")
            yield self._endpoint(name, DEFAULT, self._new_cluster_address(), [], service)
        if endpoint := self._now.get("VpcEndpoint", name):
            yield self._edit("VpcEndpoint", name, serveClusterIP=not endpoint.spec.get("serveClusterIP"))

    def _new_cluster_address(self):
        # In Vpc default, an endpoint would wait ten minutes for a freed address.
        return at.CLUSTER_ENDPOINT_POOL.replace("0/24", str(next(self._cluster_endpoint_numbers)))

    def _endpoint(self, name, vpc, address, dns_names, service=None):
        namespace, service_name = (service or self._any("Service")).name.split("/")
        target = {"namespace": namespace, "name": service_name}
        return self._edit("VpcEndpoint", name, vpc=vpc, service=target, address=address, dnsNames=dns_names)

    def put_zone(self):
        vpc = self._any("Vpc").name
        pods = {"namespace": self._one([vpc, vpc, _COMMON]), "selector": {"matchLabels": {"app": "web"}}}
        sources = [{"podSelector": pods}, {"ip": at.SECOND_SERVER}]  # this answer must not open a gateway
        yield ["put", "DNSZone", vpc, {"vpc": vpc, "domain": at.ZONE}]
        yield ["put", "DNSRecord", vpc, {"zone": vpc, "name": "db", "sources": sources}]

    # Policies

    def put_policy(self, namespace=None):
        namespace = namespace or self._any("Pod").namespace
        types = self._one([["Ingress"], ["Egress"], ["Ingress", "Egress"]])
        spec = {"podSelector": self._pod_selector(), "policyTypes": types}
        for direction, peers in ("ingress", "from"), ("egress", "to"):
            if direction.title() in types:
                spec[direction] = [self._rule(peers) for _ in range(self._one([0, 1, 2, 2]))]
        yield ["put", "NetworkPolicy", f"{namespace}/{self._one('ab')}", spec]

    def _rule(self, peers):
        rule = {}
        if self._chance(0.85):
            rule[peers] = [self._peer() for _ in range(self._one([1, 2]))]
        if self._chance(0.3):
            port = self._one([at.PORT, at.PORT, at.SERVICE_PORT])
            rule["ports"] = [{"protocol": self._one(["TCP", "UDP"]), "port": port}]
        return rule

    def _peer(self):
        if self._chance(0.6):
            return self._one([{"podSelector": self._pod_selector()}, self._pods(), self._pods()])
        subnet = self._any("Subnet").spec["cidr"]
        other = self._one([at.CALLER_POOL, at.PUBLIC_CIDR, at.SERVICE_CIDR, at.ENDPOINT_POOL, at.POD_CIDR])
        blocks = [{"cidr": at.ANYWHERE, "except": [subnet]}, {"cidr": subnet}, {"cidr": other}]
        return {"ipBlock": self._one(blocks)}

    def put_cluster_policy(self):
        tier = self._one(["Admin", "Admin", "Baseline"])
        direction, peers = self._one([("ingress", "from"), ("egress", "to")])
        rules = []
        if (tier, direction) == ("Admin", "egress") and self._chance(0.3):
            domain = self._one(["public.example.test", "*.example.test", at.RECORD_NAME])
            rules.append({"action": "Accept", "to": [{"domainNames": [domain]}]})
            rules.append({"action": "Deny", "to": [{"networks": [at.PUBLIC_CIDR]}]})

        for _ in range(self._one([1, 2])):
            peer = {"pods": self._pods()}
            if direction == "egress" and self._chance(0.5):
                peer = {"networks": [self._one([*at.SUBNET_CIDRS, at.PUBLIC_CIDR, at.POD_CIDR])]}
            rules.append({"action": self._one(["Accept", "Deny", "Deny", "Pass"]), peers: [peer]})

        spec = {
            "tier": tier,
            "priority": self._one([1, 2]),
            "subject": {"pods": self._pods()},
            direction: rules,
        }
        yield ["put", "ClusterNetworkPolicy", self._one("ab"), spec]

    def _pod_selector(self):
        return self._one([{}, {"matchLabels": {"app": self._one(_APPS)}}])

    def _pods(self):
        one_namespace = {"matchLabels": {"kubernetes.io/metadata.name": self._any("Pod").namespace}}
        return {"podSelector": self._pod_selector(), "namespaceSelector": self._one([{}, one_namespace])}

    # Any object

    def delete_object(self):
        kind, old = self._deletable()
        yield ["delete", kind, old.name]

        # Often another object takes its id or address.
        successors = {
            "NATGateway": self.put_gateway,
            "Service": self.put_service,
            "VpcEndpoint": self.put_endpoint,
            "VpcPeering": self.peer,
            "RouteTable": self.switch_table,
        }
        if kind in successors and self._chance(0.5):
            yield from successors[kind]()

    def recreate_object(self):
        kind, old = self._deletable()
        yield ["delete", kind, old.name]
        if (kind, old.vpc) == ("VpcEndpoint", DEFAULT):
            yield from self.put_cluster_endpoint()
        else:
            yield ["put", kind, old.name, old.spec]

    def _deletable(self):
        kinds = sorted(self._now.kinds.keys() - {"Pod", "Holder", "Routed", "Previous", "Vpc", "Subnet"})
        return self._one((kind, each) for kind in kinds for each in self._now.all(kind))
