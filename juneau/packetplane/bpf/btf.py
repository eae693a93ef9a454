"""The type information (BTF) from which the verifier learns the arguments of a program's global functions."""

from __future__ import annotations

import os
from collections.abc import Sequence
from struct import Struct, pack
from typing import Final, NamedTuple

from juneau.packetplane.bpf.global_function import NUMBER, SKB, Function

KERNEL_BTF: Final = "/sys/kernel/btf/vmlinux"
FUNC_INFO: Final = Struct("=II")
"""The layout of struct bpf_func_info: the index of a function's first instruction, and its type."""

# From linux/btf.h
_HEADER: Final = Struct("=HBxIIIII")  # magic, version, own size; offset and size of the types and the strings
_MAGIC: Final = 0xEB9F
_INT = 1 << 24
_POINTER = 2 << 24
_STRUCT = 4 << 24
_FUNC = 12 << 24
_FUNC_PROTO = 13 << 24
_STATIC = 0
_GLOBAL = 1


class Description(NamedTuple):
    btf: bytes
    func_info: bytes


def kernel_has_btf() -> bool:
    return os.path.exists(KERNEL_BTF)


def describe(program: str, functions: Sequence[Function], *, has_kernel_btf: bool) -> Description:
    """Return what BPF_BTF_LOAD and BPF_PROG_LOAD need to know about a program and its `functions`.

    The verifier recognizes an `skb` argument only with the kernel's own BTF. Without that, such functions are
    declared static. Their code is the same, but the verifier checks it again for each call.
    """
    types = _Types()
    func_info = FUNC_INFO.pack(0, types.add_function(program, (), _STATIC))
    for function in functions:
        if SKB in function.arguments and not has_kernel_btf:
            type_id = types.add_function(function.name, (), _STATIC)
        else:
            type_id = types.add_function(function.name, function.arguments, _GLOBAL)
        func_info += FUNC_INFO.pack(function.start, type_id)
    return Description(types.packed(), func_info)


class _Types:
    """A table of types. The methods that add one return its id."""

    def __init__(self) -> None:
        self._types: list[bytes] = []
        self._strings = b"\0"
        self._int = self._add(self._string("int"), _INT, 4, 32)

    def add_function(self, name: str, arguments: Sequence[int], linkage: int) -> int:
        parameters: list[int] = []
        for argument in arguments:
            parameters += self._string("argument"), self._add_argument(argument)
        prototype = self._add(0, _FUNC_PROTO | len(arguments), self._int, *parameters)
        return self._add(self._string(name), _FUNC | linkage, prototype)

    def packed(self) -> bytes:
        types = b"".join(self._types)
        header = _HEADER.pack(_MAGIC, 1, _HEADER.size, 0, len(types), len(types), len(self._strings))
        return header + types + self._strings

    def _add_argument(self, argument: int) -> int:
        """Structs need no members: the verifier looks only at the name of `skb`'s, and the size of others."""
        if argument == NUMBER:
            return self._int
        if argument == SKB:
            struct = self._add(self._string("__sk_buff"), _STRUCT, 0)
        else:
            struct = self._add(self._string("memory"), _STRUCT, argument)
        return self._add(0, _POINTER, struct)

    def _add(self, *words: int) -> int:
        self._types.append(pack(f"={len(words)}I", *words))
        return len(self._types)

    def _string(self, text: str) -> int:
        offset = len(self._strings)
        self._strings += text.encode() + b"\0"
        return offset
