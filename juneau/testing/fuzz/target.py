"""The server under test, and the network in which one run starts it."""

from __future__ import annotations

import asyncio
import functools
import inspect
import os
import re
import signal
import ssl
from collections.abc import Callable
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime
from pathlib import Path
from random import Random
from typing import Any, Final, NamedTuple

from juneau.base.attribute_patch import AttributePatch
from juneau.netstack.aio import AsyncStack
from juneau.netstack.limits import KIB, Limits
from juneau.netstack.types import Link, Misuse, format_ip
from juneau.services import VirtualService, secret_files
from juneau.services.framework import STATE_VARIABLE, FunctionService
from juneau.testing.conversation import Conversation
from juneau.testing.fuzz.report import Report
from juneau.testing.fuzz.service_inputs import ServiceInputs
from juneau.testing.fuzz.shared_loopback import SharedLoopback
from juneau.testing.fuzz.vpcs import Vpcs
from juneau.testing.network import Host, Network
from juneau.testing.network.hosts.address_selection import LOOPBACK_IP
from juneau.testing.network.scheduler.host_crash_cleanup import discard_loop
from juneau.testing.network.scheduler.loop import running_boot
from juneau.testing.services import ServiceNetwork
from juneau.testing.wire import Impairment
from juneau.worker import members
from juneau.worker.load import LoadError, is_program, resolve, service_of
from juneau.worker.servers.apps import AppService, interface_of, may_return, required_arguments, serve_app
from juneau.worker.servers.process import prepare
from juneau.worker.setting_flags import vpc_settings

START_S: Final = 120.0
"""The approximate virtual seconds within which a server must listen, or else the fuzzer raises FuzzError."""
SOCKET_BUFFER: Final = 256 * KIB
"""The size in bytes of a socket's send buffer, and of its receive buffer. With larger ones, a slow reader
would need a longer reply to matter.
"""
MTU: Final = 65_535
"""The network's MTU. It is as large as on loopback, so that a message is cut only where a case cuts it."""
LINK: Final = Impairment(delay=2)
"""The link between all hosts, with a delay of 2 microseconds. A reply thus arrives within the pause of 10
microseconds at which the fuzzer cuts a message. Such a reply shows that the message was several requests.
"""
OTHER_DATE: Final = datetime(2027, 11, 23, 13, 47, 29, 987_654, UTC)
"""The simulated date of the runs that reveal which parts of a reply depend on the date. It differs from the
default date in every field.
"""


class FuzzError(Exception):
    """The fuzzer cannot run. The message says why."""

    report: Report | None = None
    """The report of what the fuzzer had found before the error, or None if the search had not begun."""


class RealAddress(NamedTuple):
    host: str
    port: int


@dataclass(frozen=True)
class Target:
    server: Any
    """The server: a function without arguments, a VirtualService, or the RealAddress of a running server."""
    port: int | None
    """The server's port, or None for the only one on which it listens."""
    udp: bool
    client: Callable[[str, int], Any] | None
    check: Callable[[Conversation], Any] | None
    setup: Callable[[Any], object] | None
    tls: ssl.SSLContext | None
    calls: Callable[[str, int], Any] | None = None
    has_other_port: bool = False
    """Whether the server answers a datagram from another port, to which the client then sends."""
    has_tenants: bool = False
    """Whether the server is a service that must keep VPCs apart."""
    inputs: ServiceInputs = field(default_factory=ServiceInputs)


def real_address(server: Any, tcp: int | None) -> RealAddress | None:
    """Return the address of a running server that is given as "localhost:PORT", or None if `server` does not
    end in ":PORT".

    Raise FuzzError for a host other than localhost or 127.0.0.1, and for a port that is invalid or differs
    from `tcp`.
    """
    found = re.fullmatch(r"(.*):([0-9]+)", server) if isinstance(server, str) else None
    if found is None:
        return None
    host = found[1]
    port = int(found[2])
    if host not in ("localhost", "127.0.0.1") or not 0 < port < 65_536 or tcp not in (None, port):
        raise FuzzError(f"fuzz {server}: a running server is given as localhost:PORT, without another port")
    return RealAddress("127.0.0.1", port)


def load(what: Any) -> Any:
    try:
        return resolve(what) if isinstance(what, str) else what
    except LoadError as error:
        raise FuzzError(str(error)) from error


def load_function(what: Any, role: str, *arguments: str) -> Any:
    """Return the function that `what` is or names, or None for None.

    Raise FuzzError unless it accepts as many positional arguments as `arguments` names. `role` is the name of
    the option, for the message.
    """
    function = load(what)
    if function is not None:
        try:
            inspect.signature(function).bind(*arguments)
        except (TypeError, ValueError):
            raise FuzzError(f"{role} {what}: not a function of ({', '.join(arguments)})") from None
    return function


def load_server(what: Any, tcp: int | None, udp: int | None, *, as_service: bool = False) -> Any:
    """Return the server that `what` is or names, as a function that starts it or as a VirtualService.

    With `as_service`, even a function without arguments becomes a service, as with `juneau serve`.
    """
    server = load(what)
    if inspect.isclass(server) or isinstance(server, VirtualService) or as_service:
        tcp = udp = None
    elif is_program(server):
        return server
    elif len(required_arguments(server) or ()) == 2 and not (tcp or udp or interface_of(server)):
        raise FuzzError(
            f"load {what}: a handler needs a port (pass --tcp PORT or --udp PORT;"
            " in Python, set `tcp` or `udp`)"
        )
    return _service(what, server, tcp, udp)


def _service(what: Any, server: Any, tcp: int | None, udp: int | None) -> VirtualService:
    reference = what if isinstance(what, str) else f"server:{getattr(what, '__name__', 'server')}"
    try:
        return service_of(server, reference, tcp_ports=(tcp,) if tcp else (), udp_ports=(udp,) if udp else ())
    except LoadError as error:
        raise FuzzError(str(error)) from error


def load_for_tenants(what: Any, tcp: int | None, udp: int | None) -> Any:
    """Return the server that `what` is or names as a VirtualService, which can run in several VPCs."""
    server = load_server(what, tcp, udp)
    if isinstance(server, VirtualService):
        return server
    return _service(what, server, tcp if may_return(server) else None, None)


def has_own_class(server: Any) -> bool:
    """Return whether a loaded server was written as a service, and so with several VPCs in mind."""
    is_wrapper = isinstance(server, AppService) or (
        isinstance(server, FunctionService) and type(server).__module__.startswith("juneau.")
    )
    return isinstance(server, VirtualService) and not is_wrapper


def is_handler(what: Any) -> bool:
    """Return whether `what` is, or names, an async function with two required arguments, as
    `asyncio.start_server` takes it.
    """
    function = load(what)
    is_async = inspect.iscoroutinefunction(function)
    return is_async and len(required_arguments(function) or ()) == 2


async def call(function: Callable[..., Any], *args: Any) -> Any:
    """Call `function` and return its result, awaited if it is awaitable. A blocking function runs in a
    thread.
    """
    if inspect.iscoroutinefunction(function):
        return await function(*args)
    result = await asyncio.to_thread(function, *args)
    return await result if inspect.isawaitable(result) else result


class _ServiceNetwork(ServiceNetwork):
    """A ServiceNetwork without its checks of handlers. The fuzzer has its own, which can be turned off."""

    checks_handlers = False
    stall = Network.stall

    def __init__(self, service: VirtualService, inputs: ServiceInputs, **options: Any) -> None:
        self._inputs = inputs
        super().__init__(service, secrets=inputs.secrets, **options)

    def _locate_secret(self, key: str) -> Path:
        # A run's process is killed, so it would leave a temporary copy of the Secret behind.
        inputs = self._inputs
        if inputs.secret is not None and self.secrets.get(key) == inputs.secrets.get(key):
            return secret_files.locate(key, inputs.secret)
        return super()._locate_secret(key)


class _EntropyPerHost(Random):
    """A source of random bytes with a separate sequence for each host.

    A server's challenge is thus the same in a replay as with the user's client, which may draw bytes too.
    """

    def __init__(self, seed: int) -> None:
        self._seed = seed
        self._of_host: dict[str, Random] = {}

    def randbytes(self, n: int) -> bytes:
        boot = running_boot()
        name = boot.host.name if boot else ""
        if name not in self._of_host:
            self._of_host[name] = Random(f"{self._seed}/{name}/urandom")
        return self._of_host[name].randbytes(n)


def patch_process() -> ExitStack:
    """Patch this process as the server of a `Testbed` needs it. Closing the result undoes the patches."""
    undo = prepare(os.environ.get(STATE_VARIABLE), patches_sockets=False)
    for name in ("signal", "siginterrupt", "alarm"):  # they fail in a thread, or stop the watchdog
        patch = AttributePatch(signal, name, lambda real: lambda *args: signal.SIG_DFL)
        patch.apply()
        undo.callback(patch.undo)
    return undo


class Testbed:
    """A network with the server. Create it and run it only while `patch_process` is in effect."""

    host: Host
    vpcs: Vpcs | None = None
    """The VPCs, if the server is a service."""
    relay: Host | None = None
    """The host in front of the server, if that runs at a `RealAddress`."""
    _loop_of_thread: asyncio.AbstractEventLoop | None = None

    def __init__(
        self,
        target: Target,
        seed: int,
        *,
        date: datetime | None,
        capture: Path | None,
        renames_vpc: bool = False,
        first_vpc: str = "",
    ) -> None:
        """`first_vpc` is a name for a service's first VPC, in place of the usual one."""
        self.port = target.port or 0
        self.udp = target.udp
        self._target = target
        self._clients = 0
        options: dict[str, Any] = {
            "seed": seed,
            "mtu": MTU,
            "limits": Limits(rcv_buffer=SOCKET_BUFFER),
            "capture": capture,
            "date": date,
        }
        if isinstance(target.server, RealAddress):
            options["date"] = datetime.now(UTC)
        is_service = isinstance(target.server, VirtualService)
        if is_service:
            options["state_dir"] = os.environ.get(STATE_VARIABLE)
            target.inputs.copy_state_to(options["state_dir"])
        net = _ServiceNetwork(target.server, target.inputs, **options) if is_service else Network(**options)
        self.net = net
        net.link_type = Link(mtu=MTU, checksum_offload=capture is None)
        net.wire.impairment = LINK
        net.entropy = _EntropyPerHost(seed)
        net.loop.set_exception_handler(None)
        self._loopback = SharedLoopback(net)
        try:
            self._add_server(renames_vpc, first_vpc)
        except BaseException:
            with suppress(Exception):  # it must not hide why the server does not start
                self.close()
            raise

    def close(self) -> None:
        """Stop the server and the network. A forked process need not call this."""
        try:
            self.net.close()
        finally:
            if self._loop_of_thread is not None and not self._loop_of_thread.is_closed():
                discard_loop(self._loop_of_thread)

    def _add_server(self, renames_vpc: bool, first_vpc: str) -> None:
        net = self.net
        target = self._target
        if target.setup is not None:
            target.setup(net)
        if isinstance(net, ServiceNetwork):
            service = target.server
            settings = target.inputs.settings or vpc_settings(service, ())
            if target.inputs.settings and net.view.vpcs:
                raise FuzzError("--setting: it cannot apply to the VPCs that --setup creates (set it there)")
            if first_vpc and not net.view.vpcs:
                net.vpc(first_vpc, settings=settings)
            address_of = functools.partial(members.address_of, service)
            self.vpcs = Vpcs(net, settings, address_of, self._listens_in, START_S, renames_first=renames_vpc)
            self.host = net.node
            self.aio = net._stack(self.vpcs.first.vpc_id)
            self.address = self.vpcs.address_in(self.vpcs.first.name)
        else:
            self.address = "127.0.0.1"
            self.host = self._loopback.add_host("server", self.address, f"10.0.0.{len(net.hosts) + 1}")
            self.aio = self.host.aio
        self.aio.snd_limit = SOCKET_BUFFER
        if isinstance(target.server, RealAddress):
            try:  # a relay always waits for more, so pacing would cost real time for each connection
                self.relay = net.real_server("upstream", target.server, "10.0.1.1", pace_s=0)
                self.address = self.relay.ip
            except Misuse as error:
                raise FuzzError(str(error)) from None

    def add_client(self, vpc: str = "", *, outer_address: str = "") -> Host:
        """Add a client's host with a new address, because a server may ban one that has sent bad input.

        For a service, it is a Pod of `vpc`, or else of the first VPC. Otherwise its address is in
        127.0.0.0/8, and it reaches other hosts than the server's only if it also has an `outer_address`.
        """
        self._clients += 1
        name = f"client-{self._clients}"
        if self.vpcs is not None:
            return self.vpcs.net.pod(vpc or self.vpcs.first.name, name=name)
        addresses = format_ip(LOOPBACK_IP + self._clients), outer_address
        return self._loopback.add_host(name, *filter(None, addresses))

    def address_for(self, client: Host) -> str:
        """Return the address at which the host `client` reaches the server."""
        return self.vpcs.address_in(client.vpc) if self.vpcs is not None and client.vpc else self.address

    def beside_server(self) -> tuple[Host, str]:
        """Return the host and the address on which to run a relay between a fuzzed client and the server.

        That is the server's own host, so that its certificate is valid for the relay too. For a
        VirtualService, it is a new Pod.
        """
        if isinstance(self.net, ServiceNetwork):
            pod = self.add_client()
            return pod, pod.ip
        return self.host, "127.0.0.1"

    async def start(self) -> None:
        """Start the server, wait until it listens, and set `port` and `udp`. For a server that already runs
        at a `RealAddress`, do nothing.

        Raise FuzzError if it does not listen on the given port within `START_S`, or, if none is given, on
        exactly one.
        """
        if isinstance(self._target.server, RealAddress):
            return
        if not isinstance(self.net, ServiceNetwork):
            self.host.create_task(self._serve(), name="server")
        wanted = (self.port, self.udp)
        delay = 0.001
        while delay < START_S:
            is_listening = wanted in self._ports() if self.port else bool(self._ports())
            if is_listening:
                break
            await asyncio.sleep(delay)
            delay *= 2
        ports = self._ports()
        if not self.port and len(ports) == 1:
            [(self.port, self.udp)] = ports
        elif wanted not in ports:
            found = ", ".join(f"--{'udp' if udp else 'tcp'} {port}" for port, udp in sorted(ports))
            problem = f"does not listen on port {self.port}" if self.port else "has no single port"
            hint = f"pass one of: {found}" if found else f"it has opened none at {self.address} or 0.0.0.0"
            raise FuzzError(f"the server {problem} ({hint})")

    async def _serve(self) -> None:
        try:
            server = self._target.server
            start = server if inspect.iscoroutinefunction(server) else self._start_blocking
            self._result = await call(start)  # it may be the only reference to the server
            if interface_of(self._result) is not None:
                await serve_app(self._result, self.port or None)
        except (Exception, SystemExit) as error:  # noqa: BLE001 (whatever the server raises)
            self.net.loop.uncaught.add(error)

    def _start_blocking(self) -> Any:
        """Call the server's blocking function. If it returns a web application, serve that in this
        thread. Otherwise return its result.

        An application must run in the thread of its factory, as sqlite demands.
        """
        self._loop_of_thread = asyncio.new_event_loop()
        asyncio.set_event_loop(
            self._loop_of_thread
        )  # as in a main thread, a server may call `get_event_loop`
        result = self._target.server()
        if interface_of(result) is not None:
            return asyncio.run(serve_app(result, self.port or None))
        return result

    def stacks_of_vpcs(self) -> dict[str, AsyncStack]:
        """Return the server's stack in each VPC, by the VPC's name."""
        if not isinstance(self.net, ServiceNetwork):
            return {}
        return {name: self.net._stack(vpc.vpc_id) for name, vpc in self.net.view.vpcs.items()}

    def _listens_in(self, vpc: str) -> bool:
        assert self.vpcs is not None
        return (self.port, self.udp) in _ports_at(self.stacks_of_vpcs()[vpc], self.vpcs.address_in(vpc))

    def _ports(self) -> set[tuple[int, bool]]:
        hosts = (self.address,) if isinstance(self.net, ServiceNetwork) else ("0.0.0.0", self.address)
        return _ports_at(self.aio, *hosts)


def _ports_at(aio: AsyncStack, *hosts: str) -> set[tuple[int, bool]]:
    """Return each port that is open at one of the addresses `hosts`, and whether it is for UDP."""
    bound = [(listener.local, False) for listener in aio.stack.tcp.listeners()]
    bound += [(sock.local, True) for sock in aio.stack._udp._sockets.values()]
    return {(local.port, udp) for local, udp in bound if format_ip(local.ip) in hosts}
