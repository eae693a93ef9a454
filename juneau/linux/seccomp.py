"""Filters for system calls (seccomp), which a process cannot remove.

One filter is for the processes that run services, and one for the command of `juneau run`. Each is a program
of classic BPF instructions.
"""

from __future__ import annotations

import ctypes
import errno
import fcntl
import logging
import platform
import socket
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from struct import Struct
from typing import Final, NamedTuple, TypeAlias

from juneau.linux.libc import checked, libc

log = logging.getLogger(__name__)

# linux/filter.h, linux/seccomp.h
_LOAD = 0x20
_IS = 0x15
_IS_AT_LEAST = 0x35
_HAS_BITS = 0x45
_AND = 0x54
_RETURN = 0x06
_ALLOW: Final = 0x7FFF_0000
_REFUSE: Final = 0x0005_0000
_NOTIFY: Final = 0x7FC0_0000
_SET_FILTER = 1
_NEW_LISTENER = 8
_RECEIVE = 0xC050_2100
_SEND = 0xC018_2101
_NOTIFICATION = Struct("=QII4x4x8x6Q")
_RESPONSE = Struct("=QqiI")
_NUMBER = 0
_ARCHITECTURE = 4
_ARGUMENTS = 16
_X32_CALLS: Final = 1 << 30
_NEW_NAMESPACES: Final = 0x7E02_0080
"""The flags of clone(2) that create namespaces. In a new namespace, a user could have all capabilities."""
_TUN_IOCTLS: Final = range(0x54C8, 0x5500)
"""The low 16 bits of the ioctl requests for TUN and TAP devices (linux/if_tun.h). All filters refuse them."""
_TERMINAL_IOCTLS: Final = (0x5412, 0x541C)
"""The ioctl requests TIOCSTI and TIOCLINUX, which can insert input into a terminal."""
_SOCKET_TYPES: Final = 0xF
_DATAGRAMS: Final = (socket.SOCK_DGRAM, socket.SOCK_RAW)
"""The socket types that socketpair(2) refuses unless Unix sockets are allowed, because such sockets can send
to other programs' Unix sockets.

Linux treats both types alike.
"""
_PR_SET_PDEATHSIG: Final = 1
"""The prctl(2) option that a service must not change, because its process must exit with the node daemon."""
_AF_NETLINK: Final = 16  # `socket` has this name only on Linux, but other systems import this module too
_FAMILIES: Final = (socket.AF_INET, socket.AF_INET6, _AF_NETLINK)
"""The address families that socket(2) allows in every filter. getaddrinfo needs netlink."""
_INSTRUCTION: Final = Struct("=HBBI")


class _Instruction(NamedTuple):
    operation: int
    skip_if_true: int
    skip_if_false: int
    operand: int


_Code: TypeAlias = list[_Instruction]
_LOAD_NUMBER: Final = _Instruction(_LOAD, 0, 0, _NUMBER)
_EPERM: Final = _Instruction(_RETURN, 0, 0, _REFUSE | errno.EPERM)
_ENOSYS: Final = _Instruction(_RETURN, 0, 0, _REFUSE | errno.ENOSYS)


class _Machine(NamedTuple):
    """The system call numbers of one CPU architecture."""

    audit: int
    """The architecture's AUDIT_ARCH value (linux/audit.h)."""
    refused: tuple[int, ...]
    """The calls that fail with EPERM in every filter.

    They are unshare, perf_event_open, userfaultfd, add_key, request_key, keyctl, open_by_handle_at and
    syslog.
    """
    refused_to_services: tuple[int, ...]
    """The calls that only services may not make: ptrace, process_vm_readv, process_vm_writev and listen."""
    missing: tuple[int, ...]
    """The calls that fail with ENOSYS, so that libraries do without them.

    They are clone3, whose flags no filter can read, and io_uring_setup.
    """
    clone: int
    ioctl: int
    socket: int
    prctl: int
    socketpair: int
    bpf: int
    setsockopt: int
    seccomp: int


_MACHINES: Final = {
    "x86_64": _Machine(
        0xC000_003E,
        refused=(272, 298, 323, 248, 249, 250, 304, 103),
        refused_to_services=(101, 310, 311, 50),
        missing=(435, 425),
        clone=56,
        ioctl=16,
        socket=41,
        prctl=157,
        socketpair=53,
        bpf=321,
        setsockopt=54,
        seccomp=317,
    ),
    "aarch64": _Machine(
        0xC000_00B7,
        refused=(97, 241, 282, 217, 218, 219, 265, 116),
        refused_to_services=(117, 270, 271, 201),
        missing=(435, 425),
        clone=220,
        ioctl=29,
        socket=198,
        prctl=167,
        socketpair=199,
        bpf=280,
        setsockopt=208,
        seccomp=277,
    ),
}


def is_available() -> bool:
    return platform.machine() in _MACHINES and "Seccomp_filters:" in Path("/proc/self/status").read_text()


def restrict(bpf_commands: Sequence[int] = ()) -> None:
    """Install the filter for services in this process. On a CPU other than x86_64 and aarch64, only log a
    warning. Raises OSError.

    The filter refuses what a service does not need, and what only the node daemon may do, such as ptrace(2),
    listen(2) and new namespaces. The process must have set PR_SET_NO_NEW_PRIVS. `bpf_commands` are the
    commands of bpf(2) that it may still use.
    """
    machine = _MACHINES.get(platform.machine())
    if machine is None:
        log.warning("system calls are not restricted on %s", platform.machine())
        return
    _install(machine, _packed(_for_service(machine, bpf_commands)), 0)


def _install(machine: _Machine, program: bytes, flags: int) -> int:
    code = ctypes.create_string_buffer(program, len(program))
    described = Struct("=H6xQ").pack(len(program) // _INSTRUCTION.size, ctypes.addressof(code))
    result = libc.syscall(machine.seccomp, _SET_FILTER, flags, ctypes.c_char_p(described))
    return checked(result, "restrict system calls")


def restrict_command(*, unix_sockets: bool) -> list[int]:
    """Install the seccomp filter for the command of `juneau run` in this process. `unix_sockets` says whether
    it may use Unix sockets. Raises OSError if the kernel refuses the filter.

    Return a list with the seccomp notification descriptor, for `refuse_reported`. The list is empty if Unix
    sockets are allowed, or the kernel gives no such descriptor.
    """
    machine = _MACHINES[platform.machine()]
    if not unix_sockets:
        with suppress(OSError):  # a container's own filter may have a listener, and there can be only one
            return [_install(machine, for_command(unix_sockets=False, reports=True), _NEW_LISTENER)]
    _install(machine, for_command(unix_sockets=unix_sockets), 0)
    return []


def refuse_reported(listener: int) -> bool:
    """Read one seccomp notification from the descriptor `listener`, and fail its system call, a request for a
    Unix socket, with EPERM. Return False if the calling process no longer waits.
    """
    notification = bytearray(_NOTIFICATION.size)
    try:
        fcntl.ioctl(listener, _RECEIVE, notification)
        fcntl.ioctl(
            listener, _SEND, _RESPONSE.pack(_NOTIFICATION.unpack(notification)[0], 0, -errno.EPERM, 0)
        )
    except OSError:
        return False
    return True


def for_command(*, unix_sockets: bool, reports: bool = False) -> bytes:
    """Return the BPF program of the seccomp filter for `juneau run`, whose command may call listen(2) and
    ptrace(2). Raises ValueError on an unsupported CPU architecture.

    `unix_sockets` allows Unix sockets. With `reports`, requests for datagram socket pairs and blocking Unix
    stream sockets go to the filter's notification listener, which refuses them. Other Unix sockets are not
    reported, because glibc tries them in most programs.
    """
    machine = _MACHINES.get(platform.machine())
    if machine is None:
        raise ValueError(
            f"restrict system calls on {platform.machine()}: supported are {', '.join(_MACHINES)}"
        )
    return _packed(_for_command(machine, unix_sockets=unix_sockets, reports=reports))


def _for_service(machine: _Machine, bpf_commands: Sequence[int] = ()) -> _Code:
    return [
        *_refuse_calls(machine, machine.refused + machine.refused_to_services),
        *_if(_IS, machine.prctl, _argument(0), *_if(_IS, _PR_SET_PDEATHSIG, _EPERM)),
        _LOAD_NUMBER,
        *_refuse_datagram_pairs(machine),
        *_refuse_ioctls(machine),
        *_allow_only(machine.bpf, bpf_commands),
        *_allow_only(machine.socket, _FAMILIES),
        *_ignore_broadcast(machine),
        _return(_ALLOW),
    ]


def _for_command(machine: _Machine, *, unix_sockets: bool, reports: bool) -> _Code:
    code = _refuse_calls(machine, machine.refused)
    families = list(_FAMILIES)
    if unix_sockets:
        families.append(socket.AF_UNIX)
    else:
        code += _refuse_datagram_pairs(machine, _return(_NOTIFY) if reports else _EPERM)
    code += _refuse_ioctls(machine)
    # Once our listener is closed, one of the command's own could allow what ours would refuse.
    code += _for_call(machine.seccomp, _argument(1), *_if(_HAS_BITS, _NEW_LISTENER, _EPERM))
    if reports:
        code += _report_unix_streams(machine)
    code += _allow_only(machine.bpf, ())
    code += _allow_only(machine.socket, families)
    code += _ignore_broadcast(machine)
    return [*code, _return(_ALLOW)]


# Each of these parts ends with the call's number in the accumulator, and all but the first begin with it.


def _refuse_calls(machine: _Machine, refused: Sequence[int]) -> _Code:
    """Return code that refuses other ABIs, the calls in `refused`, and the creation of namespaces."""
    code = [_Instruction(_LOAD, 0, 0, _ARCHITECTURE), *_unless(_IS, machine.audit, _ENOSYS), _LOAD_NUMBER]
    code += _if(_IS_AT_LEAST, _X32_CALLS, _ENOSYS)
    for call in refused:
        code += _if(_IS, call, _EPERM)
    for call in machine.missing:
        code += _if(_IS, call, _ENOSYS)
    return code + _for_call(machine.clone, _argument(0), *_if(_HAS_BITS, _NEW_NAMESPACES, _EPERM))


def _refuse_datagram_pairs(machine: _Machine, refusal: _Instruction = _EPERM) -> _Code:
    code = []
    for kind in _DATAGRAMS:
        code += _for_call(machine.socketpair, _argument(1), _mask(_SOCKET_TYPES), *_if(_IS, kind, refusal))
    return code


def _refuse_ioctls(machine: _Machine) -> _Code:
    checks = []
    for request in _TERMINAL_IOCTLS:
        checks += _if(_IS, request, _EPERM)
    checks += _if(_IS_AT_LEAST, _TUN_IOCTLS.start, *_unless(_IS_AT_LEAST, _TUN_IOCTLS.stop, _EPERM))
    return _for_call(machine.ioctl, _argument(1), _mask(0xFFFF), *checks)


def _report_unix_streams(machine: _Machine) -> _Code:
    load_type = _argument(1), _mask(_SOCKET_TYPES | socket.SOCK_NONBLOCK)
    report = _if(_IS, socket.SOCK_STREAM, _return(_NOTIFY))
    return _for_call(machine.socket, _argument(0), *_if(_IS, socket.AF_UNIX, *load_type, *report))


def _allow_only(call: int, first_arguments: Sequence[int]) -> _Code:
    refusal = [_EPERM]
    for value in reversed(first_arguments):
        refusal = _unless(_IS, value, *refusal)
    return [*_if(_IS, call, _argument(0), *refusal), _LOAD_NUMBER]


def _ignore_broadcast(machine: _Machine) -> _Code:
    """Return code that makes setting SO_BROADCAST succeed without effect, so that sending a broadcast fails.

    The option is not refused, because some runtimes set it on each UDP socket.
    """
    succeed = _if(_IS, socket.SO_BROADCAST, _return(_REFUSE))  # with errno 0
    checks = _if(_IS, socket.SOL_SOCKET, _argument(2), *succeed)
    return [*_if(_IS, machine.setsockopt, _argument(1), *checks), _LOAD_NUMBER]


def _for_call(call: int, *body: _Instruction) -> _Code:
    return _if(_IS, call, *body, _LOAD_NUMBER)


def _if(test: int, operand: int, *body: _Instruction) -> _Code:
    """Return instructions that run `body` if the BPF accumulator passes a test against `operand`, and skip it
    otherwise. `test` is the opcode of a conditional jump.
    """
    return [_Instruction(test, 0, len(body), operand), *body]


def _unless(test: int, operand: int, *body: _Instruction) -> _Code:
    return [_Instruction(test, len(body), 0, operand), *body]


def _argument(index: int) -> _Instruction:
    """Return the instruction that loads the lower 32 bits of an argument of the system call."""
    return _Instruction(_LOAD, 0, 0, _ARGUMENTS + 8 * index)


def _mask(bits: int) -> _Instruction:
    return _Instruction(_AND, 0, 0, bits)


def _return(action: int) -> _Instruction:
    return _Instruction(_RETURN, 0, 0, action)


def _packed(code: _Code) -> bytes:
    return b"".join(_INSTRUCTION.pack(*each) for each in code)
