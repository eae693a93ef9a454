"""Resets idle client connections whose backend was removed, or whose server a NATGateway no longer allows.

BPF ends a connection to a VpcEndpoint at its next packet. A client that is waiting for a response sends none,
and would wait forever. So after a change, it is sent an out-of-window segment from the endpoint's address
(`wakeup_segment`). Its kernel replies with an ACK, which is that next packet.

If the endpoint itself is not permitted any more, its clients get nothing.
"""

from __future__ import annotations

import random
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from ipaddress import IPv4Address
from typing import Final

from juneau.model import caller_addresses
from juneau.model.ids import DEFAULT_VPC_ID, Protocol
from juneau.model.name_grants import gateway_rule_id
from juneau.netstack.types import Endpoint, TxPacket
from juneau.packetplane.bpf import abi, abi_callers, abi_name_grants
from juneau.packetplane.bpf.maps import BpfMap, element
from juneau.packetplane.flows import wakeup_segment
from juneau.packetplane.maps import pinned_map_readers
from juneau.packetplane.types import PlaneSettings, ReturnPath

SHARE: Final = 0.15
"""The fraction of the event loop's time that `IdleClientWaker` may take."""
_EVERY_S: Final = 1.0
_BATCH_ENTRIES: Final = 128
_TRIES: Final = 2
_MOST_WOKEN: Final = 500
"""The most client connections of one VPC that get a wakeup segment in one pass over the flows. The rest wait
for the next pass, a second later.

The VPC's stack then resets these connections, and it sends at most 1,000 RSTs a second.
"""
_HALF_OF_SEQ: Final = 1 << 31
_ANSWERED: Final = int(abi.FlowState.ANSWERED)
_ANSWERED_AND_CLOSED: Final = int(abi.FlowState.ANSWERED | abi.FlowState.CLOSED)

_STATE = abi.column("endpoint_flow", "state")
_OF_FLOW = [
    abi.column("endpoint_flow", name)
    for name in (
        "vpc_id",
        "cluster_ip",
        "backend_subnet_id",
        "backend_ifindex",
        "backend_node",
        "backend_ip",
        "backend_port",
        "nat_ip",
        "gateway",
    )
]
_OF_KEY = [
    abi.column("endpoint_flow_key", name) for name in ("ifindex", "endpoint_ip", "endpoint_port", "proto")
]
"""Functions that each read one field from packed flow keys: the client's interface, which decides its
routes, and its destination. `_OF_FLOW` does so for the flows' values, such as the backend's address.

Together, these fields determine whether a flow still has its backend. Many flows have the same values in
them, so a pass checks each combination once.
"""


class IdleClientWaker:
    def __init__(
        self,
        settings: PlaneSettings,
        counters: Counter[str],
        paths: Mapping[int, ReturnPath],
        send: Callable[[list[TxPacket]], None],
    ) -> None:
        """`paths` has the return path of each Pod, by ifindex."""
        self._counters = counters
        self._paths = paths
        self._send = send
        self._flows = pinned_map_readers.open_map(settings, abi.ENDPOINT_FLOW_MAP)
        self._config = pinned_map_readers.open_map(settings, abi.CONFIG_MAP)
        self._endpoints = pinned_map_readers.open_map(settings, abi.ENDPOINT_MAP)
        self._backends = pinned_map_readers.open_map(settings, abi.BACKEND_MAP)
        self._addresses = pinned_map_readers.open_map(settings, abi.ARP_TABLE)
        self._subnets = pinned_map_readers.open_map(settings, abi.SUBNET_MAP)
        self._balancers = pinned_map_readers.open_map(settings, abi.BALANCER_ROUTE_MAP)
        self._routes = pinned_map_readers.open_map(settings, abi.ROUTE_MAP)
        self._gateways = pinned_map_readers.open_map(settings, abi.GATEWAY_MAP)
        self._patterns = pinned_map_readers.open_map(settings, abi.NAME_PATTERN_MAP)
        self._caller_services = pinned_map_readers.open_map(settings, abi.CALLER_SERVICE_MAP)
        self._caller_vpcs = pinned_map_readers.open_map(settings, abi.CALLER_VPC_MAP)
        self._epoch = -1
        """The value of `PlaneConfig.epoch` when the flows were last checked. Each map change that may end
        flows increments it.
        """
        self._tries: dict[tuple[bytes, tuple[int, ...]], int] = {}
        """The number of wakeup segments that were sent so far for each flow whose backend is gone. The key is
        the flow's packed map key, and the flow's fields that identify its endpoint, backend and NATGateway
        rule.

        Those fields are part of the key, because BPF may change the domain pattern that allows a flow.
        """
        self._woken: Counter[int] = Counter()
        """The number of wakeup segments that this pass has sent, by the id of the client's VPC."""
        self._is_unfinished = False
        self._next_at = 0.0
        self._seq = random.getrandbits(32)

    def close(self) -> None:
        for opened in (
            self._flows,
            self._config,
            self._endpoints,
            self._backends,
            self._addresses,
            self._subnets,
            self._balancers,
            self._routes,
            self._gateways,
            self._patterns,
            self._caller_services,
            self._caller_vpcs,
        ):
            opened.close()

    def begin(self) -> Iterator[None] | None:
        """Return the steps of a pass over all flows, or None if none is due.

        A pass is due at most once a second, and only if the maps have changed or the last pass has found
        clients to wake.
        """
        now = time.monotonic()
        epoch = self._read_config().epoch
        if now < self._next_at or (epoch == self._epoch and not self._is_unfinished):
            return None
        self._next_at = now + _EVERY_S
        self._epoch = epoch
        return self.run()

    def _read_config(self) -> abi.PlaneConfig:
        config = self._config.get(abi.u32(0))
        return abi.PlaneConfig.unpack(config) if config else abi.PlaneConfig()

    def run(self) -> Iterator[None]:
        """Scan all flows once, in short steps, and send a wakeup segment to the clients of open TCP
        connections whose backend is gone.
        """
        before = self._tries
        self._tries = {}
        self._is_unfinished = False
        self._woken.clear()
        lost: dict[tuple[int, ...], bool] = {}
        for keys, values in self._flows.batches(_BATCH_ENTRIES):
            yield
            backends = zip(*(of(values) for of in _OF_FLOW), *(of(keys) for of in _OF_KEY), strict=True)
            for place, (state, backend) in enumerate(zip(_STATE(values), backends, strict=True)):
                if lost.get(backend) is False or state & _ANSWERED_AND_CLOSED != _ANSWERED:
                    continue
                key = element(keys, place, abi.ENDPOINT_FLOW_MAP.key_size)
                if backend not in lost:
                    flow = abi.EndpointFlowValue.unpack(
                        element(values, place, abi.ENDPOINT_FLOW_MAP.value_size)
                    )
                    lost[backend] = self._is_lost(abi.EndpointFlowKey.unpack(key), flow)
                if lost[backend]:
                    self._tries[key, backend] = self._wake(key, before.get((key, backend), 0))
                yield

    def _is_lost(self, key: abi.EndpointFlowKey, flow: abi.EndpointFlowValue) -> bool:
        """Return whether the backend of a TCP connection is gone or has moved, or its SNAT address has
        changed, while its endpoint is still permitted. For a NATGateway's flow, return whether its server may
        be forbidden now. Return False for other protocols.

        BPF decides the same at the next packet: see `has_backend` in lb.h.
        """
        if flow.gateway:
            return key.proto == Protocol.TCP and self._may_be_revoked(key, flow)

        node_port = self._node_port_of(key)
        if node_port is None and _route(self._routes, self._route_table_of(key), key.endpoint_ip) is None:
            return False  # BPF would drop the client's ACK, so keep its tries until it has a route again

        address, port = node_port or (key.endpoint_address, key.endpoint_port)
        cluster_ip = self._endpoints.get(abi.EndpointKey(flow.vpc_id, address).pack())
        if cluster_ip is None:  # VPC 0 stands for all consumers of shared Services
            cluster_ip = self._endpoints.get(abi.EndpointKey(0, address).pack())
        if key.proto != Protocol.TCP or cluster_ip is None:
            return False

        service = abi.ServiceKey(flow.cluster_ip, port, key.proto)
        backend = self._backends.get(service.backend(abi.BackendAddress(flow.backend_ip, flow.backend_port)))
        return (
            cluster_ip != flow.cluster_ip
            or backend is None
            or abi.BackendValue.unpack(backend).subnet_id != flow.backend_subnet_id
            or self._location_of(flow) != (flow.backend_ifindex, flow.backend_node)
            or not self._has_source(key, flow)
        )

    def _may_be_revoked(self, key: abi.EndpointFlowKey, flow: abi.EndpointFlowValue) -> bool:
        """Return whether the NATGateway may have stopped allowing the server to which a flow goes.

        True can be wrong, because BPF may find another domain pattern that allows the server
        (`has_egress_route`). Waking the client does no harm then.
        """
        route = _route(self._routes, self._route_table_of(key), flow.backend_ip)
        if route is None or route.type != abi.RouteType.GATEWAY:
            return False

        entry = _route(self._gateways, route.target, flow.backend_ip)
        if entry is None:
            return False
        has_other_egress_address = entry.target != flow.backend_node
        if entry.type == abi.RouteType.BLACKHOLE or has_other_egress_address:
            return True
        if entry.type not in (abi.RouteType.BY_NAME, abi.RouteType.BY_NAME_FROM_ADDRESS):
            return False

        rule = gateway_rule_id(route.target, flow.backend_port)
        pattern = abi.from_u32(flow.cluster_ip)
        return self._patterns.get(abi_name_grants.PATTERN_KEY.pack(rule, pattern)) is None

    def _route_table_of(self, key: abi.EndpointFlowKey) -> int:
        """Return the id of the route table of the flow's client, or 0 if the client is gone."""
        path = self._paths.get(key.ifindex)
        subnet = self._subnets.get(abi.u32(path.subnet_id)) if path else None
        return abi.SubnetValue.unpack(subnet).table_id if subnet else 0

    def _node_port_of(self, key: abi.EndpointFlowKey) -> tuple[bytes, int] | None:
        """If the flow goes to a load balancer of the client's own VPC, return the node port behind it, as a
        packed pseudo address and the port number. Otherwise return None.

        The maps list a node port's backends under that address, which is 0.77.0.0 plus the port number.
        """
        at = abi.BalancerRouteKey(self._route_table_of(key), key.endpoint_ip, key.endpoint_port, key.proto)
        route = self._balancers.get(at.pack())
        if route is None:
            return None
        number = abi.RouteValue.unpack(route).target
        return (abi.NODE_PORT_BASE + number).to_bytes(4), number

    def _has_source(self, key: abi.EndpointFlowKey, flow: abi.EndpointFlowValue) -> bool:
        """Return whether the source address that the backend sees is still valid. It must be the client's,
        the endpoint's, a caller address, or this node's present SNAT address for the backend's Subnet.
        """
        if flow.nat_ip in (key.client_ip, key.endpoint_ip):
            return True
        subnet = self._subnets.get(abi.u32(flow.backend_subnet_id))
        if subnet is None:
            return False
        nat_ip = abi.SubnetValue.unpack(subnet).nat_ip
        return flow.nat_ip == nat_ip or self._keeps_caller_address(flow, nat_ip)

    def _keeps_caller_address(self, flow: abi.EndpointFlowValue, nat_ip: bytes) -> bool:
        """As `keeps_caller_address` in callers.h. `nat_ip` is the node's address in the backend's VPC."""
        client = self._caller_vpcs.get(abi.u32(flow.vpc_id))
        if client is None or self._caller_services.get(flow.cluster_ip) is None:
            return False
        first_address, _, _ = abi_callers.VPC.unpack(client)
        if caller_addresses.range_of(IPv4Address(flow.nat_ip)).network_address.packed != first_address:
            return False
        if not flow.backend_node:
            return True  # the address is the Pod's own, for as long as the Pod exists

        provider = self._caller_vpcs.get(abi.u32(flow.backend_vpc_id))
        if provider is None:
            return False
        _, _, nat_base = abi_callers.VPC.unpack(provider)
        node_offset = int.from_bytes(nat_ip) - int.from_bytes(nat_base)
        return int.from_bytes(flow.nat_ip) == int.from_bytes(first_address) + node_offset

    def _location_of(self, flow: abi.EndpointFlowValue) -> tuple[int, int]:
        """Return where the flow's backend address is now: the ifindex that leads to it, and the IPv4 address
        of its node as an integer, which is 0 for this node.

        The ifindex is 0 if nothing has the address. For a backend in Vpc `default`, it is that of the link to
        the node's kernel.
        """
        if flow.backend_vpc_id == DEFAULT_VPC_ID:
            return self._read_config().host_ifindex, 0
        found = self._addresses.get(abi.ArpKey(flow.backend_subnet_id, flow.backend_ip).pack())
        at = abi.ArpValue.unpack(found) if found else abi.ArpValue(0, b"")
        return at.ifindex, at.node

    def _wake(self, flow: bytes, tries: int) -> int:
        """Send a wakeup segment to the client of `flow`, a packed EndpointFlowKey, so that its kernel sends
        an ACK.

        `tries` is the number of segments that it was sent before; return the new number. Nothing is sent if
        the client is gone, after `_TRIES` segments, or if this pass has woken `_MOST_WOKEN` clients of the
        VPC.
        """
        key = abi.EndpointFlowKey.unpack(flow)
        path = self._paths.get(key.ifindex)
        if path is None or tries == _TRIES:
            return tries
        self._is_unfinished = True  # look again after a second
        if self._woken[path.vpc_id] == _MOST_WOKEN:
            return tries
        self._woken[path.vpc_id] += 1
        endpoint = Endpoint(int.from_bytes(key.endpoint_ip, "big"), key.endpoint_port)
        client = Endpoint(int.from_bytes(key.client_ip, "big"), key.client_port)
        # One of two sequence numbers so far apart is outside any window.
        self._send([wakeup_segment.segment(path, endpoint, client, self._seq + tries * _HALF_OF_SEQ)])
        self._counters["flows.woken"] += 1
        return tries + 1


def _route(tables: BpfMap, table_id: int, address: bytes) -> abi.RouteValue | None:
    found = tables.get(abi.RouteKey(abi.ROUTE_TABLE_BITS + 32, table_id, address).pack())
    return abi.RouteValue.unpack(found) if found else None
