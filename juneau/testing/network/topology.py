"""The hosts of a simulated network, their names, the links between them, and the faults of all three."""

from __future__ import annotations

import contextvars
import warnings
from collections.abc import Callable, Coroutine, Iterable, Iterator, Sequence
from dataclasses import replace
from functools import partial
from itertools import product
from typing import Any, Final

from juneau.netstack.durations import to_micros
from juneau.netstack.types import MILLISECOND, SECOND, Micros, Misuse, format_ip, is_ipv6, parse_ip
from juneau.testing.clock import Timer
from juneau.testing.network.faults import (
    ClockStep,
    Crash,
    Fault,
    LinkFault,
    LookupFault,
    Schedule,
    clock_offset,
)
from juneau.testing.network.hosts.capture import Capture
from juneau.testing.network.hosts.getaddrinfo import LookupImpairment, Resolver
from juneau.testing.network.hosts.host import Host, check_addresses
from juneau.testing.network.hosts.shared_simulation_state import Simulation
from juneau.testing.network.native.real_socket_detector import KernelSocketMonitor, Policy
from juneau.testing.network.real_servers.relay_host import RealServer, RealServerHost
from juneau.testing.wire import Family, Impairment, families

Hosts = Host | Iterable[Host]
_Direction = tuple[str, str, Family]
"""A direction of the wire: the names of the source and the target interface, and an address family."""

FIRST_IPV4: Final = parse_ip("10.0.0.1")
FIRST_IPV6: Final = parse_ip("2001:db8::1")


class Topology(Simulation):
    """The part of `Network` that configures it. `Network` adds running programs on it."""

    def __init__(self, *args: Any, kernel_sockets: Policy, is_patched: bool) -> None:
        """Create a network without hosts. `args` are passed to the base class, `Simulation`.

        `kernel_sockets` says whether a real socket that a host opens gives a warning ("warn") or ends the run
        ("error"). `is_patched` says whether the standard library is replaced while the network runs.
        """
        self.kernel_socket_monitor = KernelSocketMonitor(kernel_sockets, self._is_simulated, self.fail)
        super().__init__(*args)
        self._is_patched = is_patched
        self.hosts: dict[str, Host] = {}
        self._removed: dict[str, Host] = {}
        self._entered: list[Host] = []
        """The hosts on which a `with Network.entered(host)` block is running. An injected `Crash` of one of
        them is refused.
        """
        self._links: dict[_Direction, Impairment] = {}
        self._cut: set[_Direction] = set()
        """The directions of the wire that `partition` has cut, and that neither `heal` nor `link` has
        restored.
        """
        self._schedules: list[Schedule] = []
        self._pending: list[Timer] = []
        self._faults: list[Fault] = []
        """The faults that have begun and not yet ended, of all schedules that were passed to `inject`."""
        self._directions: dict[LinkFault, set[_Direction]] = {}
        self._lookups: list[LookupImpairment] = []
        """The delays, failures and changed answers that the active faults currently impose on DNS lookups."""

    # Hosts and links

    def host(
        self,
        name: str,
        *addresses: str,
        boot: Callable[[], Coroutine[Any, Any, object]] | None = None,
        ipv6: bool = False,
        clock_offset_s: float = 0.0,
    ) -> Host:
        """Add a host and start it. Without `addresses`, the first host gets 10.0.0.1, the second 10.0.0.2 …

        With `ipv6`, it also gets 2001:db8::1, 2001:db8::2 …, unless `addresses` has an IPv6 address. The
        coroutine `boot()` runs on every start of the host; if it raises, `run` ends and raises the same.
        `clock_offset_s` is how far the host's wall clock is ahead of the network's date.

        `getaddrinfo` resolves `name`. A host whose `addresses` are all IPv6 has no IPv4 address.
        IPv6 addresses must be global or unique local, and need an MTU of at least 1280. A host gets
        ENETUNREACH if it connects to another over a family in which it has no address. Every host has
        127.0.0.0/8 and `::1`.
        """
        offset = clock_offset(f"host {name}", clock_offset_s)
        if offset and not self._is_patched:
            raise Misuse(f"host {name}: with real=True, its clock is the real one, and takes no offset")
        host = self._add_host(name, self._addresses(addresses, ipv6=ipv6), self._names, boot=boot)
        host.clock_offset = offset
        return host

    def real_server(
        self,
        name: str,
        at: int | tuple[str, int],
        *addresses: str,
        port: int | None = None,
        ipv6: bool = False,
        on_crash: Callable[[], object] | None = None,
        on_restart: Callable[[], object] | None = None,
        pace_s: float = 5.0,
        real_time: bool = False,
        timeout_s: float = 30.0,
        pids: Sequence[int] = (),
        quiet_ms: float | None = None,
        quiet_s: float | None = None,
        allow_remote: bool = False,
    ) -> Host:
        """Add a host that relays TCP to the running server `at`: a port of 127.0.0.1, or (address, port).

        The host listens on `port`; by default, that of the server. `addresses` and `ipv6` are as in `host`.
        Virtual time stops while the server works. If that takes more than `timeout_s` real seconds, the run
        ends with `RealServerError`.

        `pids` are further processes to observe as part of the server, with their descendants. With `quiet_ms`
        or `quiet_s`, no process is observed, and the server counts as idle when it has sent nothing for that
        long. An address other than loopback needs `allow_remote` and `quiet_ms`.

        While an idle server owes a reply, virtual time runs at the speed of real time, for up to `pace_s`
        seconds. With `real_time`, it never runs ahead of real time.

        `on_crash` and `on_restart` are functions without arguments, which run in real time and on the real
        network. `on_restart` must not return before the server accepts connections. When the network closes,
        it resets all connections, and does not call `on_crash`. If the host is down at that moment, it calls
        `on_restart`, so that the next test finds the server running.
        """
        server = RealServer(
            name=name,
            at=at,
            port=port,
            on_crash=on_crash,
            on_restart=on_restart,
            pace_s=pace_s,
            real_time=real_time,
            timeout_s=timeout_s,
            pids=pids,
            quiet_ms=quiet_ms if quiet_s is None else _micros("quiet", quiet_ms, quiet_s, None) / MILLISECOND,
            allow_remote=allow_remote,
        )
        real_network = self.kernel_socket_monitor.suspended
        with real_network():
            upstream = server.open()
        create = partial(RealServerHost, server, upstream, real_network)
        try:
            host = self._add_host(name, self._addresses(addresses, ipv6=ipv6), self._names, create=create)
        except BaseException:
            upstream.close()
            raise
        if self._is_patched and not self._has_date:
            warnings.warn(
                f"real server {name} has the real date, and the hosts start on 2026-01-01: they disagree on"
                " absolute times, as in EXAT or now() (pass date=datetime.now(UTC) to Network, or override"
                " the fixture juneau_date; any date ends this warning)",
                RuntimeWarning,
                stacklevel=2,
            )
        return host

    def dns_record(self, name: str, *hosts: Host, rotate: bool = False) -> None:
        """Let `name` resolve to the addresses of these hosts, in place of any earlier ones. Without hosts,
        remove the name.

        Lookups sort the addresses as glibc does (RFC 6724); equally good ones keep the order of `hosts`. With
        `rotate`, each lookup begins with the next address, as with round-robin DNS.
        """
        wrong = [host for host in hosts if not isinstance(host, Host)]
        if wrong:
            raise Misuse(f"dns_record {name}: {wrong[0]!r} is not a host (pass what Network.host returns)")
        self._names.put(name, tuple(ip for host in hosts for ip in host.ips), rotate=rotate)

    def _addresses(self, given: Sequence[str], *, ipv6: bool = False) -> tuple[int, ...]:
        number = len(self.hosts.keys() | self._removed.keys())
        ips = tuple(map(parse_ip, given)) or (FIRST_IPV4 + number,)
        return (*ips, FIRST_IPV6 + number) if ipv6 and not any(map(is_ipv6, ips)) else ips

    def _has_name(self, name: str) -> bool:
        return name.lower() != "localhost" and any(name in host.names for host in self.hosts.values())

    def _is_simulated(self, destination: str) -> bool:
        """Return whether a name or an address is that of a simulated host."""
        try:
            ip = parse_ip(destination)
        except Misuse:
            return self._has_name(destination)
        return any(ip in host.ips for host in self.hosts.values())

    def _add_host(
        self,
        name: str,
        ips: tuple[int, ...],
        names: Resolver,
        *,
        vpc: str = "",
        boot: Callable[[], Coroutine[Any, Any, object]] | None = None,
        create: Callable[..., Host] = Host,
    ) -> Host:
        """Create the host `name` with the addresses `ips`, and add both to `names`, the resolver that it
        uses.

        Raise Misuse if an address is invalid or belongs to another host of `vpc`, or if the name is taken.
        """
        check_addresses(name, ips, self.link_type.mtu)
        taken = {ip: other.name for other in self.hosts.values() if other.vpc == vpc for ip in other.ips}
        for ip in ips:
            if ip in taken:
                raise Misuse(f"host {name}: {taken[ip]} has the address {format_ip(ip)}")
        if name in self.hosts:
            raise Misuse(f"host {name!r}: the name is taken")
        names.add(name, ips)
        host = self.hosts[name] = create(self, name, ips, boot, names=names, vpc=vpc)
        if name in self._removed:
            host.clock_offset = self._removed[name].clock_offset
        return host

    def _remove_host(self, host: Host) -> None:
        """Crash a host, and free its name and addresses. Its links and faults pass to a later host of that
        name.
        """
        if host.up:
            host.crash()
        host.names.remove_host(host.ips)
        self._removed[host.name] = self.hosts.pop(host.name)

    def _named(self, name: str) -> Host:
        return self.hosts.get(name) or self._removed[name]

    def link(
        self,
        one: Hosts,
        other: Hosts,
        *,
        loss: float = 0.0,
        delay_ms: float = 0.0,
        jitter_ms: float = 0.0,
        duplicate: float = 0.0,
        reorder: float = 0.0,
        reorder_ms: float = 1.0,
        delay_s: float | None = None,
        jitter_s: float | None = None,
        reorder_s: float | None = None,
        corrupt: float = 0.0,
        bandwidth: int = 0,
        queue_bytes: int = 0,
        one_way: bool = False,
        family: Family | None = None,
    ) -> None:
        """Set the loss, delay and bandwidth between two hosts or groups of hosts; see `Impairment`.

        Give each duration in seconds, as `delay_s`, or in milliseconds, as `delay_ms`.
        `bandwidth` is in bits per second. Between hosts without a link there is a delay of 50 µs and no loss.
        A call replaces all earlier settings of that link, and ends a partition between these hosts. Here and
        in `partition` and `heal`, `family` limits the effect to "ipv4" or "ipv6".

        The settings apply to each direction, or with `one_way` only from `one` to `other`. Probabilities are
        0 to 1. If both families of a link have the same `bandwidth`, they share it.
        """
        impairment = Impairment(
            loss=loss,
            delay=_micros("delay", delay_ms, delay_s, 0.0),
            jitter=_micros("jitter", jitter_ms, jitter_s, 0.0),
            duplicate=duplicate,
            reorder=reorder,
            reorder_delay=_micros("reorder", reorder_ms, reorder_s, 1.0),
            corrupt=corrupt,
            bandwidth=bandwidth,
            queue_bytes=queue_bytes,
        )
        for direction in _directions(one, other, one_way, family):
            self._links[direction] = impairment
            self._cut.discard(direction)
            self._impair(direction)

    def partition(
        self, one: Hosts, other: Hosts, *, one_way: bool = False, family: Family | None = None
    ) -> None:
        """Drop every packet between the two sides; with `one_way`, only those from `one` to `other`.

        `heal` ends this, and so does a call of `link` for these hosts.
        """
        for direction in _directions(one, other, one_way, family):
            self._cut.add(direction)
            self._impair(direction)

    def heal(
        self, one: Hosts | None = None, other: Hosts | None = None, *, family: Family | None = None
    ) -> None:
        """Undo `partition` in both directions between `one` and `other`. A side that is omitted stands for
        all hosts. The settings of `link` apply again; an injected `Partition` is not ended.
        """
        all_hosts = tuple(self.hosts.values())
        for direction in _directions(one or all_hosts, other or all_hosts, False, family):
            self._cut.discard(direction)
            self._impair(direction)

    def _impair(self, direction: _Direction) -> None:
        """Apply the link's settings, the partitions and the active faults to one direction of the wire."""
        link = self._links.get(direction, self.wire.impairment)
        for fault in self._faults:
            if isinstance(fault, LinkFault) and direction in self._directions[fault]:
                link = fault.impair(link)
        down = link.down or direction in self._cut
        source, target, family = direction
        self.wire.impair(replace(link, down=down), source=source, target=target, family=family)

    # Faults

    def inject(self, schedule: Schedule) -> None:
        """Schedule these faults. Their times are on the scale of `now`, and must not be in the past.

        A fault that begins now is in effect when this returns. An exception that leaves the network's `with`
        block gets the schedule as a note.
        """
        if not isinstance(schedule, Schedule):
            raise Misuse(f"inject {schedule!r}: not a schedule (pass Schedule(fault, …))")
        for fault in schedule:
            self._check_fault(fault)
        self._schedules.append(schedule)
        timers = [
            self.clock.call_at(
                round(when * SECOND), partial(contextvars.Context().run, self._change, fault, begins)
            )
            for when, fault, begins in schedule.changes()
        ]
        self._pending += timers
        for timer in timers:
            change = timer.callback
            if timer.when == self.clock.now and change is not None:
                timer.cancel()
                change()
        if not self.loop.is_running():
            self.raise_failure()

    def _cancel_faults(self) -> None:
        for change in self._pending:
            change.cancel()

    def _check_fault(self, fault: Fault) -> None:
        """Raise Misuse if the fault names an unknown host or DNS name, steps a real clock, or begins in the
        past.
        """
        unknown = [name for name in fault.hosts if name not in self.hosts]
        if unknown:
            raise Misuse(f"inject {fault}: no host is named {unknown[0]!r} (hosts: {', '.join(self.hosts)})")
        if isinstance(fault, LookupFault) and not self._has_name(fault.name):
            raise Misuse(f"inject {fault}: {fault.name!r} is neither a host nor a name of dns_record")
        if isinstance(fault, ClockStep) and (
            not self._is_patched or isinstance(self.hosts[fault.host], RealServerHost)
        ):
            raise Misuse(f"inject {fault}: {fault.host} reads the real clock")
        if round(fault.at * SECOND) < self.clock.now:
            raise Misuse(f"inject {fault}: it is {self.now} s already (use at=net.now, or later)")

    def _change(self, fault: Fault, begins: bool) -> None:
        """Begin or end a fault."""
        if begins:
            self._faults.append(fault)
        else:
            self._faults.remove(fault)
        if isinstance(fault, LinkFault):
            one = [self._named(name) for name in fault.one]
            other = [self._named(name) for name in fault.other]
            self._directions[fault] = set(_directions(one, other, fault.one_way, fault.family))
            for direction in self._directions[fault]:
                self._impair(direction)
        elif isinstance(fault, LookupFault):
            active = self._names.impairments
            for impairment in self._lookups:
                active.remove(impairment)
            lookups = [each for each in self._faults if isinstance(each, LookupFault)]
            self._lookups = [each.impairment(lambda name: self._named(name).ips) for each in lookups]
            active += self._lookups
        elif isinstance(fault, ClockStep):
            offset = clock_offset(fault, fault.seconds)
            self._named(fault.host).clock_offset += offset if begins else -offset
        elif fault.hosts[0] in self.hosts:
            try:
                self._crash_or_restart(fault, begins)
            except Exception as error:  # noqa: BLE001 (as from a real server's hook; it must not reach a client)
                self.fail(error)

    def _crash_or_restart(self, fault: Fault, begins: bool) -> None:
        (host,) = (self.hosts[name] for name in fault.hosts)
        if begins and host.up:
            if host in self._entered or (self._main is not None and self.loop.host_of(self._main) is host):
                self._refuse_crash_of_test(host)
            host.crash()
        elif not host.up and not self._crashes(host):
            host.restart()

    def _crashes(self, host: Host) -> list[Crash]:
        return [fault for fault in self._faults if isinstance(fault, Crash) and fault.host == host.name]

    def _refuse_crash_of_test(self, host: Host) -> None:
        crashes = self._crashes(host)
        if crashes:
            raise Misuse(f"{crashes[0]}: the test itself runs on {host.name} (give it a host of its own)")

    def explain(self, error: BaseException) -> None:
        """Add notes to `error`. If faults were injected, one has the seed, code that reproduces the faults,
        and the path of the capture file. Others name each real server for whose reply virtual time has
        stopped waiting, or explain a certificate that was refused for its dates.
        """
        self._explain_faults(error)
        if self.certificate_note:
            error.add_note(self.certificate_note)
        for host in self._real_servers():
            note = host.pacing_note()
            if note:
                error.add_note(note)

    def _real_servers(self) -> list[RealServerHost]:
        return [host for host in self.hosts.values() if isinstance(host, RealServerHost)]

    def _explain_faults(self, error: BaseException) -> None:
        if not self._schedules:
            return
        lines = [f"At {self.now:.6f} s in Network(seed={self.seed!r}), with these faults:"]
        lines += [f"net.inject({schedule!r})" for schedule in self._schedules]
        if isinstance(self._capture, Capture):
            lines.append(f"Packets: {self._capture.path}")
        elif self._capture is None:
            lines.append("For the packets, pass capture=PATH to Network, or use juneau's pytest plugin.")
        error.add_note("\n".join(lines))


def _micros(name: str, milliseconds: float | None, seconds: float | None, default_ms: float | None) -> Micros:
    """Return in microseconds the duration that a call has given as `NAME_ms` or as `NAME_s`.

    Raises Misuse if it has given both, that is, if `seconds` is set and `milliseconds` is not its default,
    `default_ms`.
    """
    if seconds is None:
        return round((milliseconds or 0) * MILLISECOND)
    if milliseconds != default_ms:
        raise Misuse(f"{name}_ms and {name}_s: pass only one of them")
    return to_micros(seconds, f"{name}_s")


def _directions(one: Hosts, other: Hosts, one_way: bool, family: Family | None) -> Iterator[_Direction]:
    selected = families(family)
    for a in _group(one):
        for b in _group(other):
            if a is not b:
                for source, target, each in product(a.interfaces, b.interfaces, selected):
                    yield source, target, each
                    if not one_way:
                        yield target, source, each


def _group(hosts: Hosts) -> tuple[Host, ...]:
    return (hosts,) if isinstance(hosts, Host) else tuple(hosts)
