"""Makes BPF global functions of the C functions that are marked GLOBAL, which bcc cannot do.

The verifier checks inlined code once for each path that reaches it, but a global function only once. bcc
knows only programs and inlined code. So `rewritten` changes the source such that bcc compiles each GLOBAL
function alone, and each call of it as that of a helper that does not exist, its placeholder. `linked` then
appends the functions to a program, and replaces the placeholders. See decision 0094.
"""

from __future__ import annotations

import re
from bisect import bisect_right
from collections.abc import Callable, Sequence
from struct import Struct
from typing import Final, NamedTuple

from juneau.packetplane.types import PlaneError

INSTRUCTION: Final = Struct("=BBhi")
"""The layout of struct bpf_insn: opcode, registers, offset and immediate value."""
NUMBER: Final = 0
SKB: Final = -1

_CALL: Final = 0x85
_PSEUDO_CALL: Final = 0x10
_FIRST_PLACEHOLDER: Final = 0x10000
_DEFINITION: Final = re.compile(r"^GLOBAL int (\w+)\(([^)]*)\)", re.MULTILINE)
_POINTER: Final = re.compile(r"(?:const )?struct (\w+) \*\w+")
_PACKET_STRUCT: Final = "__sk_buff"

# bcc returns the code only of functions that are not static, but it rewrites their arguments as those of a
# kprobe. So it is shown an inline function, which has no code, and a static one takes that function's symbol.
_REWRITTEN: Final = (
    "static int (*const {name})({flat_arguments}) = (void *){placeholder}; "
    'extern inline __attribute__((gnu_inline)) int {symbol}(void *unused) asm("unused_{name}"); '
    "extern inline __attribute__((gnu_inline)) int {symbol}(void *unused) {{ return 0; }} "
    'static int body_of_{name}({flat_arguments}) asm("{symbol}"); '
    'static __attribute__((used, section(".bpf.fn.{symbol}"))) int body_of_{name}({arguments})'
)


class Function(NamedTuple):
    """A global function in the code of a program."""

    name: str
    start: int
    """The index of its first instruction."""
    arguments: tuple[int, ...]
    """For each argument: NUMBER, SKB, or the size of the struct to which it points."""


def symbol_of(name: str) -> str:
    """Return the name under which bcc knows a GLOBAL function."""
    return f"global_{name}"


def rewritten(source: str) -> str:
    """Return the C source for bcc. Raises PlaneError if a GLOBAL function has an unsupported argument."""
    definitions = _definitions(source)

    def rewrite(definition: re.Match[str]) -> str:
        name, arguments = definition.groups()
        return _REWRITTEN.format(
            name=name,
            symbol=symbol_of(name),
            placeholder=_FIRST_PLACEHOLDER + list(definitions).index(name),
            arguments=arguments,
            flat_arguments=" ".join(arguments.split()),
        )

    # Only the compiler knows the size of a struct, so it gets a function that returns it.
    structs = {struct for arguments in definitions.values() for struct in arguments if struct}
    sizes = [f"int size_of_{name}(void *unused) {{ return sizeof(struct {name}); }}\n" for name in structs]
    return _DEFINITION.sub(rewrite, source) + "".join(sorted(sizes))


def linked(program: str, source: str, code_of: Callable[[str], bytes]) -> tuple[bytes, tuple[Function, ...]]:
    """Return the code of `program`, followed by that of the global functions that it needs, and their list.

    `code_of` returns the instructions that bcc has made of a function of `rewritten(source)`.
    """
    code = bytearray(code_of(program))
    functions = []

    # C defines a function before its callers. So in reverse, all calls of it are in `code` at its turn.
    numbered = list(enumerate(_definitions(source).items(), _FIRST_PLACEHOLDER))
    for placeholder, (name, structs) in reversed(numbered):
        instructions = enumerate(INSTRUCTION.iter_unpack(bytes(code)))
        calls = [at for at, instruction in instructions if instruction == (_CALL, 0, 0, placeholder)]
        if not calls:
            continue

        start = len(code) // INSTRUCTION.size
        for at in calls:
            INSTRUCTION.pack_into(code, at * INSTRUCTION.size, _CALL, _PSEUDO_CALL, 0, start - at - 1)
        code += code_of(symbol_of(name))
        functions.append(Function(name, start, tuple(_argument(struct, code_of) for struct in structs)))
    return bytes(code), tuple(functions)


def deepest_stack(code: bytes, frames: Sequence[int]) -> int:
    """Return the stack bytes that the deepest chain of calls in `code` needs.

    `frames` has the stack frame size of the program and of each function, in their order in `code`.
    """
    calls = call_targets(code)
    starts = sorted({0, *calls.values()})
    depths = list(frames)
    for at in sorted(calls, reverse=True):
        caller = bisect_right(starts, at) - 1
        callee = starts.index(calls[at])
        depths[caller] = max(depths[caller], frames[caller] + depths[callee])
    return depths[0]


def call_targets(code: bytes) -> dict[int, int]:
    """Return a mapping from the index of each call of a global function to the index of that function's first
    instruction. Calls of kernel helpers are left out.
    """
    return {
        at: at + 1 + distance
        for at, (opcode, registers, _, distance) in enumerate(INSTRUCTION.iter_unpack(code))
        if opcode == _CALL and registers == _PSEUDO_CALL
    }


def _definitions(source: str) -> dict[str, list[str]]:
    """Return, for each GLOBAL function, the struct to which each argument points, or "" for a number."""
    return {
        name: [_struct_of(name, argument.strip()) for argument in arguments.split(",")]
        for name, arguments in _DEFINITION.findall(source)
    }


def _struct_of(function: str, argument: str) -> str:
    pointer = _POINTER.fullmatch(argument)
    if pointer:
        return pointer[1]
    if not re.fullmatch(r"\w+ \w+", argument):
        raise PlaneError(f"GLOBAL {function}: `{argument}` is neither a number nor a pointer to a struct")
    return ""


def _argument(struct: str, code_of: Callable[[str], bytes]) -> int:
    if not struct:
        return NUMBER
    if struct == _PACKET_STRUCT:
        return SKB
    *_, size = INSTRUCTION.unpack_from(code_of(f"size_of_{struct}"))  # r0 = size
    return int(size)
