"""Links `policy_decision` into the programs as a global function, which bcc cannot do.

The verifier checks a global function once, but inlined code once for each path that reaches it. In C, the
programs call a placeholder helper instead: see `decide` in bpf/lib/policy_decision.h.
"""

from __future__ import annotations

import ctypes
import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from struct import Struct, pack
from typing import Final

from juneau.packetplane.bpf.maps import bpf

NAME: Final = b"policy_decision"
INFO: Final = Struct("=II")
"""struct bpf_func_info: the first instruction of a function, and its BTF type."""

_INSTRUCTION: Final = Struct("=BBhi")
_CALL, _PSEUDO_CALL = 0x85, 0x10
_PLACEHOLDER: Final = (_CALL, 0, 0, 42)  # BPF_FUNC_get_numa_node_id
_BTF_LOAD: Final = 18
_INT, _FUNC, _FUNC_PROTO = 1 << 24, 12 << 24, 13 << 24
_GLOBAL: Final = 1
_PROGRAM_TYPE, _FUNCTION_TYPE = 3, 5


def linked(name: str, code_of: Callable[[bytes], bytes]) -> bytes:
    """Return the program, followed by the function if it calls it."""
    program = code_of(name.encode())
    code, end = bytearray(program), len(program) // _INSTRUCTION.size
    for at, instruction in enumerate(_INSTRUCTION.iter_unpack(program)):
        if instruction == _PLACEHOLDER:
            _INSTRUCTION.pack_into(code, at * _INSTRUCTION.size, _CALL, _PSEUDO_CALL, 0, end - at - 1)
    return program if code == program else bytes(code) + code_of(NAME)


@contextmanager
def described(name: str, code: bytes) -> Iterator[tuple[int, bytes]]:
    """Yield `prog_btf_fd` and `func_info` for loading a result of `linked`. Raises OSError."""
    instructions = enumerate(_INSTRUCTION.iter_unpack(code), 1)
    start = next((at + each[3] for at, each in instructions if each[:2] == (_CALL, _PSEUDO_CALL)), 0)
    if not start:
        yield 0, b""
        return
    raw = _btf(name.encode())
    btf = ctypes.create_string_buffer(raw)
    fd = bpf(_BTF_LOAD, pack("=Q8xI", ctypes.addressof(btf), len(raw)))
    try:
        yield fd, INFO.pack(0, _PROGRAM_TYPE) + INFO.pack(start, _FUNCTION_TYPE)
    finally:
        os.close(fd)


def _btf(program: bytes) -> bytes:
    """Describe `static int PROGRAM()` and `int NAME(int direction)`. Types are numbered from 1."""
    names = b"int", b"direction", program, NAME
    strings = b"\0%b\0" % b"\0".join(names)
    of_int, of_argument, of_program, of_function = (strings.index(b"\0%b\0" % each) + 1 for each in names)
    words = (
        *(of_int, _INT, 4, 32),
        *(0, _FUNC_PROTO, 1),
        *(of_program, _FUNC, 2),
        *(0, _FUNC_PROTO | 1, 1, of_argument, 1),
        *(of_function, _FUNC | _GLOBAL, 4),
    )
    types = pack(f"={len(words)}I", *words)
    return pack("=HBxIIIII", 0xEB9F, 1, 24, 0, len(types), len(types), len(strings)) + types + strings
