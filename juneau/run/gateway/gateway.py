"""The command's gateway, which is all that it can reach: the stack, DNS, handlers and egress."""

from __future__ import annotations

import asyncio
import logging
import os
import socket
import sys
import time
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, Any, Final

from juneau.base import log_levels
from juneau.model.cluster import ClusterView, Vpc
from juneau.model.denials import Denials
from juneau.model.flow_reports import Flow, FlowReports
from juneau.netstack.aio import AsyncStack, monotonic_us
from juneau.netstack.aio.forwarder import Forwarder, TcpRequest, UdpFlow
from juneau.netstack.capture import Capture
from juneau.run import CIDR, Network, RunError, Served, advice, say
from juneau.run.gateway import link
from juneau.run.gateway.dns import MAX_NAMES, MachineDns, rules_of
from juneau.run.gateway.egress import Egress, Grants
from juneau.run.gateway.handlers import Handlers, addresses_of
from juneau.run.gateway.local_servers import LocalServers
from juneau.run.gateway.proxied import Proxied
from juneau.run.gateway.tls import TlsServer
from juneau.run.gateway.uploads import Uploads
from juneau.run.keys import TLS_PORT
from juneau.run.keys.base_urls import BaseUrls
from juneau.services import Registry, ServiceError
from juneau.services.references import ServiceReference
from juneau.worker import library_logs, members
from juneau.worker.host import standalone
from juneau.worker.host.service_manager import ServiceManager
from juneau.worker.servers.process import prepare
from juneau.worker.servers.task_exits import contain_exits

if TYPE_CHECKING:
    from juneau.run.gateway.trust import Trust
    from juneau.run.keys import Keys

_VPC: Final = "run"
_ID: Final = 2


class _Printed(FlowReports):
    """Flow reports that print each denied connection, datagram or DNS query to stderr, with a hint.
    Repetitions are not printed, and nothing is after the first 100 lines but a notice.
    """

    def __init__(self, hint: Callable[[Flow], str]) -> None:
        super().__init__()
        self._denials = Denials(hint)

    def add(self, vpc: Vpc | None, flow: Flow, *args: Any, **kwargs: Any) -> None:
        line = self._denials.line(flow)
        if line:
            say(line)


class Gateway:
    def __init__(
        self,
        network: Network,
        uploads: Uploads,
        undo: ExitStack,
        users_cas: list[bytes],
        command_env: Mapping[str, str],
    ) -> None:
        """Load the handlers of --serve, and open the file of --capture. `undo` gets the callbacks that clean
        up. `users_cas` has the certificates that the sandbox trusts beside ours and the machine's.
        `command_env` has the command's variables, for hints.

        Raises LoadError if a handler cannot be imported, and RunError if the options of --serve or --capture
        cannot be used.
        """
        self._network = network
        self._uploads = uploads
        self._base_urls = BaseUrls(command_env, network.keys)
        self.warnings = [*self._base_urls.warnings(), *advice.for_opened_proxy(network)]
        self._reports = _Printed(self._hint)
        self._proxied = Proxied(network, uploads)
        self._grants = Grants()
        self.files: dict[str, bytes] = {}
        """The contents of the files, by path in the sandbox, that make it trust the handlers' certificate."""
        self.env: dict[str, str] = {}
        """The environment variables that make the sandbox trust the handlers' certificate."""
        self.git_env: dict[str, str] = {}
        """The environment variables that make Git log in to the hosts of --key."""
        self.own_files: list[Path] = []
        """The paths to which this process writes, and which the command must not change."""
        if network.handlers:
            log_levels.configure()
            library_logs.limit_to_warnings(ServiceReference(each.target) for each in network.handlers)
            logging.getLogger("uvicorn").setLevel(logging.WARNING)  # its lines would mix with the command's
            state = undo.enter_context(TemporaryDirectory(prefix="juneau-"))
            self.own_files.append(Path(state))
            prepare(state)
            sys.stdout = sys.stderr  # stdout is the command's
        key_hosts = network.keys.hosts if network.keys else []
        self._addresses = addresses_of(network.served, key_hosts)
        self._key_host_at = {str(self._addresses[host]): host for host in key_hosts}
        self._key_servers = network.keys.servers if network.keys else []
        rules = rules_of(_VPC, network.allowed)
        self._dns = MachineDns(rules, self._addresses, self._grants, self._proxied.address_of)
        self._handlers = Handlers(network.handlers, self._addresses)
        self._tls: dict[Served, TlsServer] = {}
        with_tls = [each for each in network.served if each.tls_ports]
        if with_tls or network.keys:
            from juneau.run.gateway import trust

            made = trust.Trust(users_cas)
            self.files = made.files
            self.env = trust.VARIABLES
            self._tls = {each: TlsServer(made, each) for each in with_tls}
            if network.keys:
                self._serve_keys(network.keys, made)
        self._capture: Capture | None = None
        if network.capture is not None:
            self._capture = _open_capture(network.capture, undo)
            self.own_files.append(network.capture)

    def _serve_keys(self, keys: Keys, trust: Trust) -> None:
        from juneau.run.git import login
        from juneau.run.keys.key_hosts import KeyHosts

        dns = self._dns
        self._keyed = KeyHosts(keys, self._network, trust, dns.real_addresses, self._proxied, self._uploads)
        for_git = login.settings(keys, lambda host, port: port in dns.allowed_ports(host))
        self.files = self.files | {login.FILE: for_git}
        self.git_env = login.VARIABLES

    def _hint(self, flow: Flow) -> str:
        hint = advice.for_proxy(flow, self._network.proxies)
        if not hint and (flow.reporter == "dns" or flow.reason == "gateway_domain"):
            hint = self._base_urls.hint(flow.name, 0 if flow.reporter == "dns" else flow.port)
        if not hint and self._network.keys:
            hint = advice.for_key(flow, self._network.keys)
        return hint or advice.for_flow(flow)

    @asynccontextmanager
    async def on(
        self, sock: socket.socket, mac: bytes, on_drained: Callable[[], None]
    ) -> AsyncIterator[None]:
        """Run the gateway on the link of this packet socket, for the duration of the block.

        Leave the block when the command has ended, and its data is delivered. The handlers then get time to
        read that data, and `on_drained` is called. `mac` is the address of the command's interface. Raises
        ServiceError if DNS or a handler cannot start.
        """
        network = self._network
        contain_exits(asyncio.get_running_loop())
        async with (
            link.stack_on(sock, mac, network.impairment, network.seed) as stack,
            AsyncExitStack() as undo,
        ):
            if self._capture is not None:
                stack.observe(self._capture.observer("command"))
            with link.held(stack):
                await self._serve(stack, undo)
                await undo.enter_async_context(self._forward(stack))
            self._uploads.on_link = partial(link.undelivered, stack)
            yield
            await link.wait_for_handlers(stack)
            for name in ("uvicorn", "juneau.netstack"):  # requests and data whose client is gone
                logging.getLogger(name).setLevel(logging.CRITICAL)
            on_drained()

    def learned(self) -> list[str]:
        """Return the allowed names for which the command has got addresses, sorted. At most `MAX_NAMES` are
        recorded; at that number, also print a warning.
        """
        if len(self._dns.resolved) == MAX_NAMES:
            say("the list of learned names may be incomplete: there were too many")
        return sorted(self._dns.resolved)

    def _forward(self, stack: AsyncStack) -> Forwarder:
        """Return a forwarder for all connections and datagrams for which neither DNS nor a handler listens.
        They go to a local server of --serve, to a host of --key, to the machine's proxy, or else to `Egress`,
        which refuses those that are not allowed.
        """
        network = self._network
        deny = partial(self._reports.add, None)
        egress = Egress(self._grants, network.private, deny, self._dns.look_up_and_grant, self._uploads)
        served = {each: self._addresses[each.pattern] for each in network.served}
        local = LocalServers(served, self._tls, self._uploads)

        def refuse(attempt: TcpRequest | UdpFlow, name: str, reason: str, address: str = "") -> None:
            protocol = "tcp" if isinstance(attempt, TcpRequest) else "udp"
            host, port = attempt.destination
            deny(Flow("gateway", "denied", attempt.source[0], address or host, name, port, protocol, reason))
            attempt.refuse()

        def name_at(address: str) -> str:
            """Return the name of an address that we have made up, for --key or the proxy, or else ""."""
            return self._key_host_at.get(address) or self._proxied.name_at.get(address, "")

        async def tcp(request: TcpRequest) -> None:
            address, port = request.destination
            name = name_at(address)
            looked_up = name or self._grants.names.get(socket.inet_aton(address), "")
            if request.destination in local.by_destination:
                await local.tcp(request)
            elif (name, port) in self._key_servers:
                await self._keyed.tcp(request, name)
            elif network.proxies.addresses & {(address, port), (looked_up, port)}:
                refuse(request, looked_up, "gateway_forbidden")  # the proxy would open every host
            elif name:
                await tcp_by_name(request, name, port)
            else:
                await egress.tcp(request, request.destination)

        async def tcp_by_name(request: TcpRequest, name: str, port: int) -> None:
            proxy = self._proxied.proxy_for(name, port)
            if port not in self._dns.allowed_ports(name):
                refuse(request, name, "gateway_domain")
            elif proxy is None:
                if destination := await real_destination(request, name):
                    await egress.tcp(request, destination)
            elif blocked := await self._proxied.blocked_addresses(name):
                address, reason = next(iter(blocked.items()))
                refuse(request, name, reason, address)
            else:
                await self._proxied.tcp(request, name, proxy)

        async def real_destination(attempt: TcpRequest | UdpFlow, name: str) -> tuple[str, int] | None:
            """Return where an attempt goes that needs no proxy. If the name has no address, refuse it."""
            _, addresses = await self._dns.look_up_and_grant(name)
            if addresses:
                return socket.inet_ntoa(addresses[0]), attempt.destination[1]
            refuse(attempt, name, "no_address")
            return None

        async def udp(flow: UdpFlow) -> None:
            address, port = flow.destination
            name = name_at(address)
            if not name:
                await egress.udp(flow, flow.destination)
            elif (name, port) in self._key_servers or (
                port == TLS_PORT and network.proxies.choose(name, port)
            ):
                flow.refuse()  # the client has tried QUIC, and falls back to TCP
            elif port not in self._dns.allowed_ports(name):
                refuse(flow, name, "gateway_domain")
            elif destination := await real_destination(flow, name):
                await egress.udp(flow, destination)

        return stack.forward(tcp=tcp, udp=udp)

    async def _serve(self, stack: AsyncStack, undo: AsyncExitStack) -> None:
        """Start DNS and the handlers, as a node would for a VPC with a NAT gateway."""
        rules = rules_of(_VPC, self._network.allowed)
        view = ClusterView()
        dns = self._dns
        services = [dns, *self._handlers.services]
        settings = {each.name: {"enabled": True} for each in self._handlers.services}
        view.put(
            Vpc(
                _VPC,
                _ID,
                settings=settings | {dns.name: {"allow": [], "allowFromGateways": True}},
                flow_log="Denials",
            )
        )
        view.put(standalone.subnet(_VPC, _VPC, _ID, CIDR, list(map(members.claim_of, services))))
        view.put(rules)
        fronted = self._handlers.on(stack, self._tls)
        registry = Registry(
            standalone.NoMaps(), lambda _: fronted, flow_reports=self._reports, name_grants=self._grants
        )
        host = ServiceManager(registry, services, view)
        undo.push_async_callback(registry.close)
        undo.push_async_callback(host.close)
        errors = await standalone.bind(host, view)
        if errors:
            raise ServiceError(errors)


def _open_capture(path: Path, undo: ExitStack) -> Capture:
    is_broken = False

    def write(block: bytes) -> None:
        nonlocal is_broken
        try:
            while block and not is_broken:
                block = block[os.write(fd, block) :]
        except OSError as error:
            is_broken = True
            say(f"write the capture: {error.strerror} (it ends here)")

    flags = os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_NOFOLLOW | os.O_NONBLOCK  # it may be a pipe
    try:
        fd = os.open(path, flags, 0o600)
    except OSError as error:
        raise RunError(f"--capture {path}: {str(error.strerror).lower()}, for uid {os.geteuid()}") from None
    os.set_blocking(fd, True)
    undo.callback(os.close, fd)
    return Capture(write, epoch_offset=time.time_ns() // 1000 - monotonic_us())
