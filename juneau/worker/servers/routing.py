"""Decides whether what a service sends goes to a Pod, to the node's network, or nowhere.

A VPC may use the same addresses as the node's network. See
docs/decisions/0018-servers-open-virtual-addresses.md for the order of the rules.
"""

from __future__ import annotations

import errno
import logging
import re
from collections import Counter
from collections.abc import Callable, Iterable
from contextlib import suppress
from ipaddress import IPv4Address
from typing import Final

from juneau.model.cluster import Subnet, Vpc
from juneau.model.pod_identity import PodIdentity
from juneau.netstack.aio import AsyncStack
from juneau.netstack.types import Path
from juneau.services.framework import FunctionService, VirtualService
from juneau.sockets.scope import AddressInfo, Route
from juneau.sockets.udp import MAPPED
from juneau.worker import members

log = logging.getLogger(__name__)

_MOST: Final = 4096
"""The most client Pods that are remembered for one VPC, and the most addresses from name lookups that are
remembered for one service. At the limit, the oldest such address is dropped, but a client only if its Pod is
gone. A node has far fewer Pods.
"""
_IPV4: Final = re.compile(r"(?<![\d.])\d{1,3}(?:\.\d{1,3}){3}(?!\d)")


class Clients:
    """The Pods that have connected or sent a datagram to an address of a service in one VPC, with the path
    back to each. The VPC's TCP/IP stack reports them, and uses the paths to send to them.
    """

    def __init__(self, stack: AsyncStack) -> None:
        self.paths: dict[int, dict[int, Path]] = {}
        """The link-layer path back to each client, by the Pod's address and then by the service address that
        the Pod has sent to. Both addresses are integers. Deleted Pods stay until room is needed.
        """
        self._other_route: Callable[[int], Path | None] | None = getattr(stack, "route", None)
        stack.on_peer = self._add
        stack.route = self._route

    def _add(self, remote: int, local: int, path: Path) -> None:
        if remote not in self.paths:
            if len(self.paths) >= _MOST:
                self._forget_one()
            self.paths[remote] = {}
        self.paths[remote][local] = path

    def _forget_one(self) -> None:
        for ip in self.paths:
            if self._live(ip) is None:
                del self.paths[ip]
                return

    def _live(self, ip: int) -> Path | None:
        return next(filter(_is_alive, self.paths.get(ip, {}).values()), None)

    def _route(self, ip: int) -> Path | None:
        path = self._live(ip)
        if path is None and self._other_route is not None:
            return self._other_route(ip)
        return path


def _is_alive(path: Path) -> bool:
    return path is not None and getattr(path, "alive", True)


class Upstreams:
    """The addresses that one service knows as those of servers in the node's network: the IPv4 addresses that
    appear in its environment variables or in Secrets that it has read, the results of its name lookups, and
    the servers to which its `start` has connected.
    """

    def __init__(self, configuration: Iterable[str]) -> None:
        self._configured = {host for text in configuration for host in _IPV4.findall(text)}
        self._resolved: dict[str, None] = {}

    def __contains__(self, host: str) -> bool:
        return host in self._configured or host in self._resolved

    def add_secret(self, value: bytes) -> None:
        self._configured.update(_IPV4.findall(value.decode("latin-1")))

    def add_lookup(self, name: object, found: Iterable[AddressInfo]) -> None:
        """Record the addresses that `getaddrinfo` has found for the host `name` as those of servers in the
        node's network. Do nothing if `name` is empty or is itself an IPv4 address.
        """
        if isinstance(name, bytes):
            name = name.decode("latin-1")
        if not name or parse(name) is not None:
            return
        for *_, address in found:
            self.add_peer(address)

    def add_peer(self, address: object) -> None:
        if not isinstance(address, tuple):  # a Unix socket, or a connection that is lost already
            return
        self._resolved.pop(address[0], None)
        self._resolved[address[0]] = None
        if len(self._resolved) > _MOST:
            for oldest in list(self._resolved)[:-_MOST]:
                self._resolved.pop(oldest, None)  # other threads may look up names too


class Router:
    """Decides where the packets of one service in one VPC go."""

    def __init__(
        self,
        service: VirtualService,
        vpc: Vpc,
        stack: AsyncStack,
        clients: Clients,
        upstreams: Upstreams,
        link_local: IPv4Address | None,
    ) -> None:
        self.stack = stack
        self.vpc = vpc
        self.state_per_vpc = service.state_per_vpc
        self._service = service
        self._clients = clients
        self._upstreams = upstreams
        self._link_local = link_local
        self._how_to_reach_pods = _how_to_reach_pods(service)
        self._has_warned = False

    def is_own(self, host: object) -> bool:
        """Return whether `host` is an address of the service in this VPC."""
        ip = parse(host)
        return ip is not None and ip in self._addresses(self._service.view.subnet_at(self.vpc.name, ip))

    def to(self, host: object, *, only_vpc: bool = False) -> Route | None:
        """Return the route to `host` if the service connects to Pods, and `host` is a client: a Pod that has
        sent to it. Return None if `host` counts as being in the node's network, as a known upstream server
        does even if a Pod has its address. Raise OSError for a Pod of the VPC that is not a client.

        `only_vpc` tells that the socket has an address of the service, and so cannot send to the node's
        network. It then reaches the clients of any service, and OSError is raised in place of returning None.
        """
        ip = parse(host)
        if only_vpc:
            route = None if ip is None else self._to_pod(ip)
            if route is None:
                raise OSError(errno.EHOSTUNREACH, f"reach {host}: it is no client of {self._service.name}")
            return route

        if ip is None:
            return None
        if str(ip) in self._upstreams:
            self.report_if_client(ip, "an upstream server has that address too")
            return None
        if not self._service._juneau_connects_to_pods:
            self.report_if_client(ip, self._how_to_reach_pods)
            return None
        return self._to_pod(ip)

    def client_at(self, ip: IPv4Address) -> PodIdentity | None:
        """Return the identity of the client that has this address, or None if there is none."""
        route = self._to_client(ip)
        return None if route is None else getattr(route.path, "pod", None)

    def report_if_client(self, ip: IPv4Address, why: str) -> None:
        """Count and log that data for `ip` goes to the node's network, if it may be meant for a client."""
        if self._to_client(ip) is not None:
            problem = f"data for {ip} goes to the node's network, not to that client in VPC {self.vpc.name}"
            self._events_of(ip)["client_address_on_node"] += 1
            self.warn_once(f"{problem}: {why}")

    def _to_client(self, ip: IPv4Address) -> Route | None:
        paths = self._clients.paths.get(int(ip))
        subnet = self._service.view.subnet_at(self.vpc.name, ip) if paths else None
        if not paths or subnet is None:
            return None
        for source in self._addresses(subnet):
            path = paths.get(int(source))
            if _is_alive(path):
                return Route(str(ip), source, path)
        return None

    def _to_pod(self, ip: IPv4Address) -> Route | None:
        """Return the route to a client, or None if no Pod has the address. Raise OSError for other Pods."""
        route = self._to_client(ip)
        is_pod = int(ip) in self._clients.paths or (self.vpc.name, ip) in self._service.view.pods_by_vpc_ip
        if route is None and is_pod:
            self._events_of(ip)["not_a_client"] += 1
            raise OSError(
                errno.EHOSTUNREACH,
                f"reach {ip}: this Pod of VPC {self.vpc.name} is no client of {self._service.name}"
                " (for a server in the node's network that has the same address, use its name)",
            )
        return route

    def _events_of(self, ip: IPv4Address) -> Counter[str]:
        view = self._service.view
        subnet = view.subnet_at(self.vpc.name, ip)
        if subnet is None or subnet.vpc not in view.vpcs:
            return Counter()
        return self._service.events_of(view.tenant(subnet))

    def warn_once(self, problem: str) -> None:
        if not self._has_warned:  # a tenant can cause it at any rate
            self._has_warned = True
            log.warning("service %s: %s", self._service.name, problem)

    def extra(self, route: Route) -> dict[str, object]:
        """Return what `get_extra_info` reports of the tenant, for a connection that the service opens to a
        client. Raises OSError if the client's Subnet is gone.
        """
        view = self._service.view
        name = self._service.name
        subnet = view.subnet_at(self.vpc.name, IPv4Address(route.host))
        if subnet is None:  # it was deleted after the route was found
            raise OSError(errno.EHOSTUNREACH, f"reach {route.host}: its Subnet is gone")
        return {
            "tenant": view.tenant(subnet),
            "service": name,
            "vpc": self.vpc.name,
            "subnet": subnet.name,
            "storage_key": self.vpc.storage_key,
        }

    def _addresses(self, subnet: Subnet | None) -> list[IPv4Address]:
        in_subnet = None if subnet is None else members.address_of(self._service, subnet)
        return [ip for ip in (in_subnet, self._link_local) if ip is not None]


def _how_to_reach_pods(service: VirtualService) -> str:
    if members.has_app(type(service)):
        return "a web application reaches no Pod"
    if isinstance(service, FunctionService):
        declaration = f"class {members.class_name_for(service.name)}(VpcService, connects_to_pods=True)"
        return f"if it is for the client, call your function in `serve` or a handler of a `{declaration}`"
    bases = ", ".join(base.__name__ for base in type(service).__bases__)
    return f"if it is for the client, write `class {type(service).__name__}({bases}, connects_to_pods=True)`"


def parse(host: object) -> IPv4Address | None:
    """Return `host` as an IPv4 address, which may be written as IPv4-mapped. Return None for a name or any
    other IPv6 address.
    """
    with suppress(ValueError):
        return IPv4Address(str(host).removeprefix(MAPPED))
    return None
