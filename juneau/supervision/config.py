"""All that a process of services is told at its start."""

from __future__ import annotations

from collections.abc import Sequence
from ipaddress import IPv4Address
from math import inf
from pathlib import Path
from typing import Any, Final, NamedTuple

from juneau.packetplane.bpf.abi import MapSpec
from juneau.packetplane.types import PlaneSettings
from juneau.services.packages import ServicePackage
from juneau.supervision import state_directories
from juneau.supervision.settings import TMP_MIB, WorkerSettings, normalized
from juneau.worker_protocol.shard import Shard

FIRST_UID: Final = 2_000_000_000
UIDS: Final = 1 << 20
BUILT_IN_UID: Final = FIRST_UID - 1
"""The user id of the process of the built-in services. The egress rules for workers do not apply to it,
because upstream servers may run on the node, and the built-in proxy checks its destinations itself.
"""


def uid_of(tap_ifindex: int) -> int:
    """Return the user and group id for the worker that reads a TAP. No other worker of the machine has it."""
    return FIRST_UID + tap_ifindex % UIDS


class Profile(NamedTuple):
    """How a process is started, confined and supervised. The defaults are for third-party code."""

    program: str = "juneau.worker.process.process"
    has_limits: bool = True
    """Whether the process's CPU, memory, open files and output are limited. A process with limits also ends
    when its parent does.
    """
    reaches_node: bool = False
    """Whether the process's resolv.conf keeps the nameservers on the node's loopback, and its sandbox has the
    daemon's TLS certificate files. It is True for the built-in services.
    """
    bpf_commands: Sequence[int] = ()
    reads_default_tap: bool = False
    """Whether the process reads the node's default TAP, as that of the built-in services does. BPF also sends
    the packets for Services without a backend to that TAP, so that the process can reject them.
    """
    hung_s: float = inf
    """The seconds without a heartbeat after which the process is killed, unless the setting `kill_after_s` is
    lower. A process that is starved of CPU gets longer.

    If it is finite, a process that a signal has stopped is killed as soon as a blocked one.
    """


class Sandbox(NamedTuple):
    uid: int
    """The group id of the process. It is also its user id, unless the worker has a state directory."""
    place: Path
    """The mount point at which the sandbox's root file system is built. The worker cannot see this
    directory's original content.
    """
    sources: tuple[Path, ...] = ()
    """The directories with the code of the worker's services."""
    readable: tuple[Path, ...] = ()
    """Further files and directories that the worker may read, besides those of Python and the system."""
    secret: Path | None = None
    """The directory with the Secret of the worker's package, or None."""
    hidden: tuple[Path, ...] = ()
    """Directories that look empty to the worker, even inside readable ones: the Secrets and the state of all
    packages.
    """
    state: Path | None = None
    """The persistent state directory of the worker's package, or None."""
    state_user: int = 0
    """The user id that the process gets instead of `uid` if it has a state directory. Its group id stays
    `uid`, because nftables recognises workers by their group.
    """
    tmp_bytes: int = 0
    """The disk space in bytes for the worker's temporary files. With 0, or for the built-in services, they
    are in a small tmpfs instead.
    """
    netns: Path | None = None
    """The path of the network namespace for the worker's kernel sockets, or None for its parent's."""

    @property
    def state_inside(self) -> Path | None:
        """The path of the state directory inside the sandbox, or None if there is none."""
        return None if self.state is None else state_directories.INSIDE


def sandbox_of(
    settings: WorkerSettings, package: ServicePackage, packages: Sequence[ServicePackage]
) -> Sandbox:
    """`packages` has all third-party packages, or is empty for the sandbox of the built-in services."""
    options = settings.options
    name = normalized(package.name)
    state = options.state_of(package, packages)
    return Sandbox(
        FIRST_UID,  # each process gets its own when it starts
        settings.place,
        tuple({reference.directory for reference in package.references if reference.directory}),
        settings.readable,
        secret=options.secret_of(package, packages),
        hidden=(*options.secrets.values(), *state_directories.existing(options.state.values())),
        state=state,
        state_user=state_directories.user_of(name) if state else 0,
        tmp_bytes=options.tmp.get(name, TMP_MIB) << 20,
        netns=settings.netns if packages else None,  # built-in services use the machine's servers
    )


class BuiltInConfig(NamedTuple):
    """The file descriptors that only the process of the built-in services inherits."""

    listener: int
    """The Unix socket on which later daemons reach the process. See `orphan_process_discovery`."""
    supervisor: int
    """A pidfd of the supervisor: the parent process that restarts a crashed daemon, or the daemon itself if
    it has no such parent. The process of the built-in services exits when the supervisor does.
    """
    maps: tuple[tuple[MapSpec, int, int], ...]
    """The BPF maps that the process may use, each as its spec, its descriptor and its maximum number of
    entries.
    """


class WorkerConfig(NamedTuple):
    """The first message to a new process."""

    package: ServicePackage
    sandbox: Sandbox | None
    """None if the process's parent is not root, and so cannot build one."""
    settings: PlaneSettings
    link: dict[str, Any]
    """The keyword arguments for `Link`, which tells the worker's TCP/IP stacks the MTU and the offloads of
    the TAP. A `Link` itself cannot be pickled when the stack's code is compiled.
    """
    tap_fds: tuple[int, ...]
    memory_bytes: int = 1 << 30
    reload: bool = False
    """Whether the process asks for a successor when a source file of its services has changed."""
    shard: Shard = Shard()
    link_local: tuple[tuple[str, IPv4Address], ...] = ()
    """The link-local addresses that the operator allows, as pairs of service name and address."""
    profile: Profile = Profile()
    built_in: BuiltInConfig | None = None

    @property
    def fds(self) -> tuple[int, ...]:
        """All file descriptors that this configuration names, and that the process must inherit."""
        given = self.built_in
        if given is None:
            return self.tap_fds
        return *self.tap_fds, given.listener, given.supervisor, *(fd for _, fd, _ in given.maps)

    @property
    def name(self) -> str:
        return self.shard.worker_name(self.package.name)
