"""Dry-runs the BPF data path on the first packet of a connection, for `juneau trace`.

The kernel runs a second copy of `pod_egress` on a synthetic frame (BPF_PROG_TEST_RUN), and does not forward
the frame. That copy reads the node's maps, but writes only to private maps, from which the result is read.
"""

from __future__ import annotations

import errno
import os
import threading
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, closing
from ipaddress import IPv4Address
from struct import Struct
from typing import Final, NamedTuple

from juneau.model import caller_addresses
from juneau.model.ids import Protocol, ServiceId
from juneau.model.netpol.semantics import Direction
from juneau.packetplane.bpf import abi, abi_policy, prog_load
from juneau.packetplane.bpf.abi import PlaneCounter
from juneau.packetplane.bpf.compiled_program_format import EGRESS, CompiledPrograms
from juneau.packetplane.bpf.maps import BpfMap, create_map, cut, possible_cpus
from juneau.packetplane.maps.callers import CallerMap
from juneau.packetplane.types import PlaneError

_CHOSEN: Final = (abi.SERVICE_MAP, abi.SLOT_MAP)
"""The maps from which BPF picks a backend at random.

The dry-run program has private copies of them. It is run once for each backend, with that backend as the
Service's only one.
"""
_PRIVATE_MAPS: Final = {*abi.WRITTEN_BY_BPF, *abi.PER_CPU, *abi.DNS_CACHE, *_CHOSEN, abi.BANDWIDTH_MAP}
_PRIVATE_ENTRIES: Final = 256
_OUTCOMES: Final = {abi.u32(n): n for n in PlaneCounter if n.is_drop or n.name.startswith("PASS_")}
"""The counters that say what became of a frame, by their packed keys. Each frame increases exactly one."""
_FIRST_PORT = 40_000
_PORTS = 20_000
_ARP: Final = Struct("!6s6sHHHBBH6s4s6x4s")
_IPV4: Final = Struct("!6s6sHBxH4xBB2x4s4s")
_TRANSPORT: Final = Struct("!HHH6xBB6x")
"""One layout for the header of all three transport protocols.

For TCP it holds the ports, data offset and flags; for UDP the ports and length; for ICMP the type, checksum
and identifier.
"""


class TracePacket(NamedTuple):
    """The first packet of a connection or flow, whose fate is to be predicted. By default it is a ping; for
    TCP or UDP, set both `proto` and `port`.
    """

    ifindex: int
    """The interface of the sender."""
    src: IPv4Address
    dst: IPv4Address
    port: int = 0
    proto: int = Protocol.ICMP
    is_local: bool = False
    """Whether `dst` is in the sender's own Subnet, so that the sender resolves it by ARP and uses no gateway.
    """


class Verdict(NamedTuple):
    """The NetworkPolicy verdict on a packet for one Pod of this node."""

    direction: Direction
    ifindex: int
    rule_set: int
    peer_class: int
    peer: IPv4Address
    port: int
    """The port that `ipBlock` rules are matched against, together with the address `peer`."""
    class_port: int
    """The port that rules with selectors are matched against.

    For a packet to a Service it is the backend's port, even if the field `port` has the Service's port.
    """
    proto: int
    allowed: bool
    audit: bool
    """Whether audit mode is on, in which the packet passes even if it is not allowed."""
    cluster_rule: int = 0
    """The id of the ClusterNetworkPolicy rule that decided, or 0 if no such rule did."""


class Prediction(NamedTuple):
    counter: PlaneCounter
    """The BPF counter that the packet would increase. Its name gives the outcome, such as PASS_ROUTED or
    DROP_NO_ROUTE.
    """
    route: abi.RouteValue | None = None
    """The matching route of the sender's table, or None if there is none or the packet needs none."""
    is_refused: bool = False
    """Whether the packet goes to a virtual address at whose port no service listens, so that the VPC's stack
    refuses it.
    """
    cluster_ip: IPv4Address | None = None
    """The ClusterIP of the Service to which the packet is addressed, directly or through a VpcEndpoint or
    load balancer. It is None for other destinations.
    """
    backend: IPv4Address | None = None
    """The backend that was selected for a packet to a Service, if the packet is then dropped. Otherwise it is
    None.
    """
    verdicts: tuple[Verdict, ...] = ()
    """The policy verdicts for the sender and then for the receiver, each only if that Pod is isolated.

    If no packet to a Service is dropped, there are verdicts for each backend.
    """
    caller_addresses: tuple[IPv4Address, ...] = ()
    """The source addresses that the Service's backends would see, if they are caller addresses: addresses
    that identify a calling Pod of another VPC. Otherwise it is empty.
    """


class Predictor:
    def __init__(self, maps: Mapping[abi.MapSpec, BpfMap], compiled: CompiledPrograms) -> None:
        """Prepare for dry runs. The copy of the program is loaded only when it is first needed."""
        self._maps = maps
        self._compiled = compiled
        self._private: dict[abi.MapSpec, BpfMap] = {}
        self._fd = -1
        self._closing = ExitStack()
        self._lock = threading.Lock()

    def close(self) -> None:
        self._closing.close()

    def predict(self, probe: TracePacket) -> Prediction:
        """Return what BPF would do with the packet `probe`.

        For a Service, all ready backends are tried, and the first whose packet is dropped gives the result.
        Raises PlaneError if the kernel cannot load or run the program.
        """
        found = self._maps[abi.NIC_MAP].get(abi.u32(probe.ifindex))
        if found is None:
            return Prediction(PlaneCounter.DROP_UNKNOWN_NIC)
        try:
            with self._lock:
                self._prepare()
                return self._follow(probe, abi.NicValue.unpack(found))
        except OSError as err:
            if err.errno == errno.ENODEV:  # the interface is gone
                return Prediction(PlaneCounter.DROP_UNKNOWN_NIC)
            raise PlaneError(f"run program {EGRESS}: {err.strerror}") from err

    def _follow(self, probe: TracePacket, nic: abi.NicValue) -> Prediction:
        found = self._maps[abi.SUBNET_MAP].get(abi.u32(nic.subnet_id))
        if found is None:
            return Prediction(PlaneCounter.DROP_UNKNOWN_SUBNET)
        subnet = abi.SubnetValue.unpack(found)
        mac = subnet.gateway_mac
        if probe.is_local:
            counter, reply = self._run(probe.ifindex, _arp_request(nic, probe.dst))
            if counter.is_drop:
                return Prediction(counter)
            mac = reply[6:12]
        first = self._send(probe, nic, mac, 0)
        if mac == subnet.gateway_mac and not self._private[abi.FLOW_MAP].items():
            first = first._replace(route=self._route_of(probe, subnet.table_id))
        if first.cluster_ip is None:
            return first
        port = probe.port
        if first.route and first.route.type == abi.RouteType.BALANCER:
            port = first.route.target
        service = abi.ServiceKey(first.cluster_ip.packed, port, probe.proto)
        return self._try_backends(probe, nic, mac, service, first)

    def _route_of(self, probe: TracePacket, table_id: int) -> abi.RouteValue | None:
        """Return the route for the packet's destination in the route table `table_id`, or None if none
        matches. A route to a load balancer's address and port wins over any prefix.
        """
        balancer_key = abi.BalancerRouteKey(table_id, probe.dst.packed, probe.port, probe.proto)
        route = self._maps[abi.BALANCER_ROUTE_MAP].get(balancer_key.pack())
        if route is None:
            key = abi.RouteKey(abi.ROUTE_TABLE_BITS + 32, table_id, probe.dst.packed)
            route = self._maps[abi.ROUTE_MAP].get(key.pack())
        return abi.RouteValue.unpack(route) if route else None

    def _try_backends(
        self, probe: TracePacket, nic: abi.NicValue, mac: bytes, service: abi.ServiceKey, first: Prediction
    ) -> Prediction:
        """Run the packet once for each ready backend, and return the result of the first that is dropped. If
        none is, return the last result, with the verdicts and caller addresses of all backends.

        `first` is the result of the run without backends, which has found the route and the Service.
        """
        last = first
        verdicts = list[Verdict]()
        sources: set[IPv4Address] = set()
        self._copy_caller(probe.ifindex)
        if nic.is_host:
            service = self._with_local_backends(service)
        for number in self._offer_backends(service):
            last = self._send(probe, nic, mac, 1 + number)._replace(route=first.route)
            if last.counter.is_drop:
                return last
            verdicts += last.verdicts
            sources.update(last.caller_addresses)
        return last._replace(verdicts=tuple(verdicts), caller_addresses=tuple(sorted(sources)))

    def _copy_caller(self, ifindex: int) -> None:
        """Copy the Pod's caller addresses (its source addresses towards backends in other VPCs) to the
        private map.

        If the Pod has none yet, the dry run shows the address that BPF would try first.
        """
        for address in CallerMap(self._maps).addresses_of(ifindex):
            self._copy(abi.CALLER_MAP, address.packed, address.packed)

    def _with_local_backends(self, service: abi.ServiceKey) -> abi.ServiceKey:
        """Return the key of the Service port's backends on this node (`externalTrafficPolicy: Local`), or
        `service` unchanged if none of them is ready.

        Without local backends, BPF's verdict depends on the client's address.
        """
        local = service._replace(is_local=True)
        self._copy(abi.SERVICE_MAP, local.pack(), local.pack())
        found = self._maps[abi.SERVICE_MAP].get(local.pack())
        return local if found and abi.ServiceValue.unpack(found).slots else service

    def _offer_backends(self, service: abi.ServiceKey) -> Iterator[int]:
        """Make each ready backend in turn the Service's only one in the private maps, and yield that
        backend's index among the ready ones in the node's maps.
        """
        found = self._maps[abi.SERVICE_MAP].get(service.pack())
        self._private[abi.SERVICE_MAP].set(service.pack(), abi.ServiceValue(slots=1).pack())
        for number in range(abi.ServiceValue.unpack(found).slots if found else 0):
            self._copy(abi.SLOT_MAP, service.slot(number), service.slot(0))
            self._copy_ingress_account(service)
            yield number

    def _copy_ingress_account(self, service: abi.ServiceKey) -> None:
        """Copy the numbers of flows that the node's network has opened into one VPC from the node's maps to
        the private ones, so that the dry run applies that VPC's quota for such flows.

        The VPC is that of the backend of `service` that is being tried. Do nothing if there is no such
        backend.
        """
        address = self._private[abi.SLOT_MAP].get(service.slot(0))
        if address is None:
            return
        backend = self._maps[abi.BACKEND_MAP].get(service.pack() + address)
        if backend is None:
            return
        self._copy_flow_counts(abi.CONNTRACK_INGRESS | abi.BackendValue.unpack(backend).vpc_id)

    def _copy_flow_counts(self, account: int) -> None:
        """Copy the counts on which an account's quotas depend: its own, and those of all VPCs together."""
        for table in (abi.LoadTable.ENDPOINT, abi.LoadTable.CONNTRACK):
            for key in (table.key(account), abi.LoadTable.TOTALS.key(table)):
                self._copy(abi.ENDPOINT_LOAD_MAP, key, key)

    def _send(self, probe: TracePacket, nic: abi.NicValue, mac: bytes, number: int) -> Prediction:
        """Dry-run the packet `probe` once, from the interface `nic` to the destination MAC `mac`, and return
        the result.

        `number` selects the source port, so that the runs for different backends are different flows.
        """
        # The dry run has flow tables of its own, but must meet the Vpc's real use of its quota.
        self._copy_flow_counts(nic.vpc_id)
        counter, _ = self._run(probe.ifindex, _first_packet(probe, nic, mac, _FIRST_PORT + number % _PORTS))
        raw_flow, *raw_verdicts = self._take_scratch("new_flow", "egress_verdict", "ingress_verdict")
        flow = abi.EndpointFlowValue.unpack(raw_flow)

        # A packet for a closed port of a virtual address also goes to the stack, which refuses it. Its flow
        # record has the id of ICMP.
        records = map(abi.FlowValue.unpack, self._private[abi.FLOW_MAP].items().values())
        is_served = probe.proto == Protocol.ICMP or any(each.service_id != ServiceId.ICMP for each in records)

        source = IPv4Address(flow.nat_ip)
        is_caller = source in caller_addresses.SPACE and flow.vpc_id != flow.backend_vpc_id
        return Prediction(
            counter,
            caller_addresses=(source,) if is_caller else (),
            is_refused=counter is PlaneCounter.PASS_TO_SERVICE and not is_served,
            cluster_ip=None if flow.gateway else _address(flow.cluster_ip),
            backend=_address(flow.backend_ip) if counter.is_drop else None,
            verdicts=tuple(_verdict(raw) for raw in raw_verdicts if any(raw)),
        )

    # The copy of the program

    def _prepare(self) -> None:
        """Load the dry-run copy of the program if that was not done yet, and clear what the last run left in
        its private maps.
        """
        if self._fd < 0:
            self._load()
        for spec in _PRIVATE_MAPS.difference(abi.PER_CPU, abi.DNS_CACHE):
            for key in list(self._private[spec].keys()):
                self._private[spec].delete(key)

    def _load(self) -> None:
        with ExitStack() as opened:
            for spec in _PRIVATE_MAPS:
                entries = min(spec.max_entries, _PRIVATE_ENTRIES)
                fd = create_map(spec.name, self._compiled.maps[spec.name]._replace(max_entries=entries))
                cpus = possible_cpus() if spec in abi.PER_CPU else 0
                made = BpfMap(fd, spec, max_entries=entries, per_cpu=cpus)
                self._private[spec] = opened.enter_context(closing(made))
            fds = {spec.name: each.fd for spec, each in {**self._maps, **self._private}.items()}
            self._fd = prog_load.load(self._compiled, EGRESS, fds)
            opened.callback(os.close, self._fd)
            self._closing = opened.pop_all()

    def _run(self, ifindex: int, frame: bytes) -> tuple[PlaneCounter, bytes]:
        """Return the counter that the frame increases, and the frame as the program leaves it."""
        counters = self._private[abi.COUNTER_MAP]
        left = prog_load.run(self._fd, frame, ifindex)
        zero = counters.zero()
        [key] = (key for key, value in counters.items().items() if value != zero and key in _OUTCOMES)
        counters.set(key, zero)
        return _OUTCOMES[key], left

    def _copy(self, spec: abi.MapSpec, key: bytes, to: bytes) -> None:
        """Copy the node's entry at `key` to the key `to` of the private map, or delete `to` if absent."""
        value = self._maps[spec].get(key)
        if value is None:
            self._private[spec].delete(to)
        else:
            self._private[spec].set(to, value)

    def _take_scratch(self, *fields: str) -> list[bytes]:
        """Return these fields of struct scratch, from the CPU on which the program ran, and erase it."""
        array = self._private[abi.SCRATCH_MAP]
        of_each_cpu = cut(memoryview(array.get(abi.u32(0)) or b""), abi.SCRATCH_MAP.value_size)
        array.set(abi.u32(0), array.zero())

        scratch = max(of_each_cpu)  # the others have only zeros
        places = (abi.place("scratch", field) for field in fields)
        return [scratch[start : start + size] for start, size in places]


def _arp_request(nic: abi.NicValue, wanted: IPv4Address) -> bytes:
    return _ARP.pack(b"\xff" * 6, nic.mac, 0x0806, 1, 0x0800, 6, 4, 1, nic.mac, nic.ip, wanted.packed)


def _first_packet(probe: TracePacket, nic: abi.NicValue, mac: bytes, port: int) -> bytes:
    """Return the Ethernet frame for `probe`, with a TCP SYN, a UDP datagram or an ICMP echo request, from the
    MAC of `nic` to `mac`.

    `port` is the source port, or the echo identifier. The checksums are not computed, because BPF looks at
    none.
    """
    words = (0x0800, 0, port) if probe.proto == Protocol.ICMP else (port, probe.port, _TRANSPORT.size)
    addresses = probe.src.packed, probe.dst.packed
    header = _IPV4.pack(mac, nic.mac, 0x0800, 0x45, 20 + _TRANSPORT.size, 64, probe.proto, *addresses)
    return header + _TRANSPORT.pack(*words, 0x50, 0x02)


def _address(packed: bytes) -> IPv4Address | None:
    return IPv4Address(packed) if any(packed) else None


def _verdict(raw: bytes) -> Verdict:
    fields = abi_policy.VERDICT.unpack(raw)
    rule_set, number, ifindex, peer, *ports, proto, direction, audit, allowed, rule = fields[:11]
    port, class_port = (int.from_bytes(each, "big") if proto != Protocol.ICMP else 0 for each in ports)
    about = abi_policy.DIRECTIONS[direction], ifindex, rule_set, number
    return Verdict(*about, IPv4Address(peer), port, class_port, proto, bool(allowed), bool(audit), rule)
