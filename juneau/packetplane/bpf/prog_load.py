"""Load BPF programs into the kernel, whose verifier may reject them."""

from __future__ import annotations

import ctypes
import os
import re
from collections.abc import Mapping
from contextlib import suppress
from struct import Struct
from typing import Final, NamedTuple

from juneau.packetplane.bpf import btf, global_function
from juneau.packetplane.bpf.compiled_program_format import PROGRAMS, CompiledPrograms
from juneau.packetplane.bpf.errors import KernelRejected
from juneau.packetplane.bpf.maps import NAME_BYTES, bpf

_PROG_LOAD = 5
_PROG_TEST_RUN = 10
_BTF_LOAD = 18
_BTF_ATTR: Final = Struct("=Q8xI")  # the address and the size of the BTF
_LOAD_ATTR: Final = Struct("=IIQQIIQ8x16s8xIIQI")
"""The attributes of BPF_PROG_LOAD.

They are the program's type, instruction count, code and license; the log's level, size and buffer; the name;
the BTF descriptor; and the record size, address and count of func_info.
"""
_RUN_ATTR: Final = Struct("=I4xIIQQI4xI4xQ8x")
"""The attributes of BPF_PROG_TEST_RUN.

They are the program's descriptor, the sizes and addresses of the input and the output frame, the repeat
count, and the context's size and address.
"""
_CONTEXT: Final = Struct("=40xI")  # struct __sk_buff up to its ifindex
_LOG_ALL = 1
_LOG_STATISTICS = 4
_LOG_BYTES: Final = 16 << 20
"""The size of the verifier's log buffer.

It is large because kernels before 6.4 keep only the beginning of a long log, but the reason is at its end.
"""
_ATTEMPTS: Final = 5
_INSTRUCTION_BYTES: Final = 8


class VerifierStats(NamedTuple):
    """The verifier's work for a program."""

    instructions: int
    processed: int
    """The number of instructions on all paths that the verifier followed. The limit is a million."""
    stack_bytes: int


def load(compiled: CompiledPrograms, name: str, maps: Mapping[str, int]) -> int:
    """Load the program `name`, and return its file descriptor. `maps` has the maps' descriptors by name.

    Raises KernelRejected with the end of the verifier's log.
    """
    program = _Loading(compiled, name, maps)
    try:
        return program.load()
    except OSError as err:
        log = program.log(_LOG_ALL).decode(errors="replace")
        raise KernelRejected(f"load program {name}", err, log) from err


def run(fd: int, frame: bytes, ifindex: int = 0, *, repeat: int = 1) -> bytes:
    """Run the program `fd` `repeat` times, as if the interface `ifindex` had received `frame`. The kernel
    passes the frame nowhere, but the program's changes of maps are real.

    Returns the frame as the program leaves it. Raises OSError.
    """
    data = ctypes.create_string_buffer(frame, len(frame))
    context = ctypes.create_string_buffer(_CONTEXT.pack(ifindex), _CONTEXT.size)
    size = len(frame)
    at = ctypes.addressof(data)
    attr = _RUN_ATTR.pack(fd, size, size, at, at, repeat, len(context), ctypes.addressof(context))
    bpf(_PROG_TEST_RUN, ctypes.create_string_buffer(attr, len(attr)))
    return data.raw


def statistics(compiled: CompiledPrograms, name: str, maps: Mapping[str, int]) -> VerifierStats:
    """Load the program only to see how much work it is for the verifier.

    Raises PlaneError if the kernel rejects the program.
    """
    os.close(load(compiled, name, maps))
    log = _Loading(compiled, name, maps).log(_LOG_STATISTICS).decode()
    [processed] = re.findall(r"processed (\d+) insns", log)
    code = compiled.programs[name].code
    stack_bytes = global_function.deepest_stack(code, stack_frames(log))
    return VerifierStats(len(code) // _INSTRUCTION_BYTES, int(processed), stack_bytes)


def stack_frames(log: str) -> list[int]:
    """Return the stack bytes of a program and of each of its functions, from the verifier's statistics."""
    sizes = re.findall(r"^subprog \d+ .* stack (\d+)$", log, re.MULTILINE)  # Linux 7.3 has a line for each
    if not sizes:
        [joined] = re.findall(r"stack depth ([\d+]+)", log)  # 64+32+16: the program and two functions
        sizes = joined.split("+")
    return [int(size) for size in sizes]


class _Loading:
    def __init__(self, compiled: CompiledPrograms, name: str, maps: Mapping[str, int]) -> None:
        code = compiled.programs[name].linked(maps)
        self._name = name
        self._functions = compiled.programs[name].functions
        self._code = ctypes.create_string_buffer(code, len(code))
        self._license = ctypes.create_string_buffer(compiled.license.encode())

    def log(self, level: int) -> bytes:
        """Load the program once more, to return what the verifier writes."""
        log = ctypes.create_string_buffer(_LOG_BYTES)
        with suppress(OSError):  # the verifier rejects it again, or the log is too long
            os.close(self.load(level, len(log), ctypes.addressof(log)))
        return log.value

    def load(self, *log: int) -> int:
        """Load the program, and return its file descriptor. Raises OSError.

        `log` is empty, or it is the level of the verifier's log and the size and address of its buffer.
        """
        description = btf.describe(self._name, self._functions, has_kernel_btf=btf.kernel_has_btf())
        types = ctypes.create_string_buffer(description.btf, len(description.btf))
        functions = ctypes.create_string_buffer(description.func_info, len(description.func_info))
        btf_fd = bpf(_BTF_LOAD, _BTF_ATTR.pack(ctypes.addressof(types), len(types)))
        try:
            return self._load(log, btf_fd, functions)
        finally:
            os.close(btf_fd)

    def _load(self, log: tuple[int, ...], btf_fd: int, functions: ctypes.Array[ctypes.c_char]) -> int:
        size = btf.FUNC_INFO.size
        attr = _LOAD_ATTR.pack(
            PROGRAMS[self._name],
            len(self._code) // _INSTRUCTION_BYTES,
            ctypes.addressof(self._code),
            ctypes.addressof(self._license),
            *(log or (0, 0, 0)),
            self._name[:NAME_BYTES].encode(),
            *(btf_fd, size, ctypes.addressof(functions), len(functions) // size),
        )
        for _ in range(_ATTEMPTS - 1):
            with suppress(BlockingIOError):  # a signal interrupted the verifier
                return bpf(_PROG_LOAD, attr)
        return bpf(_PROG_LOAD, attr)
