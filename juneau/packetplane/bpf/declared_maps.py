"""Implements the declaration `PINNED(type, key, value, name[, flags]);` of a map in the C source.

bcc creates each map that it knows of in the kernel while it compiles. That needs privileges, which a step of
`docker build` lacks. So `rewritten` hides the maps from bcc: their methods become plain C functions, with a
placeholder for the map's file descriptor. The loader replaces it, as it would replace a descriptor of bcc.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Final

from juneau.packetplane.bpf.global_function import INSTRUCTION
from juneau.packetplane.bpf.maps import MapInfo

_FIRST_PLACEHOLDER: Final = 0x10000
"""Above the file descriptors of maps that a source declares with bcc's own macros."""
_DECLARATION: Final = re.compile(
    r'^PINNED\("(?P<type>\w+)",\s*(?P<key>[\w ]+),\s*(?P<value>[\w ]+),\s*(?P<name>\w+)'
    r"(?:,\s*(?P<flags>[\w |]+))?\);",
    re.MULTILINE,
)
_CALL: Final = re.compile(r"\b(?P<name>\w+)\.(?P<method>lookup|update|insert|delete)\(")
_METHODS: Final = (
    "static __always_inline {value} *{name}__lookup(const {key} *key) "
    "{{ return bpf_map_lookup_elem({map}, (void *)key); }} "
    "static __always_inline int {name}__update(const {key} *key, const {value} *value) "
    "{{ return bpf_map_update_elem({map}, (void *)key, (void *)value, BPF_ANY); }} "
    "static __always_inline int {name}__insert(const {key} *key, const {value} *value) "
    "{{ return bpf_map_update_elem({map}, (void *)key, (void *)value, BPF_NOEXIST); }} "
    "static __always_inline int {name}__delete(const {key} *key) "
    "{{ return bpf_map_delete_elem({map}, (void *)key); }}"
)


def placeholders(source: str) -> dict[str, int]:
    """Return the number that stands for the file descriptor of each map, by the map's name."""
    declarations = enumerate(_DECLARATION.finditer(source), _FIRST_PLACEHOLDER)
    return {declaration["name"]: number for number, declaration in declarations}


def rewritten(source: str) -> str:
    """Return the C source for bcc. All lines keep their numbers."""
    numbers = placeholders(source)

    def rewrite_call(call: re.Match[str]) -> str:
        if call["name"] not in numbers:
            return call[0]
        return f"{call['name']}__{call['method']}("

    def rewrite_declaration(declaration: re.Match[str]) -> str:
        address = f"(void *)bpf_pseudo_fd(BPF_PSEUDO_MAP_FD, {numbers[declaration['name']]})"
        line_breaks = "\n" * declaration[0].count("\n")
        return _METHODS.format(map=address, **declaration.groupdict()) + line_breaks

    attribute_functions = "".join(map(_attribute_functions, _DECLARATION.finditer(source)))
    source = _CALL.sub(rewrite_call, source)
    return _DECLARATION.sub(rewrite_declaration, source) + attribute_functions


def info(name: str, code_of: Callable[[str], bytes]) -> MapInfo:
    """Return the attributes of a map, with room for one entry: the loader chooses the size.

    `code_of` returns the instructions that bcc has made of a function of `rewritten(source)`.
    """

    def read(attribute: str) -> int:
        *_, value = INSTRUCTION.unpack_from(code_of(f"{attribute}_of_{name}"))  # r0 = value
        return int(value)

    return MapInfo(read("type"), read("key_size"), read("value_size"), max_entries=1, map_flags=read("flags"))


def _attribute_functions(declaration: re.Match[str]) -> str:
    """Only the compiler knows sizes and constants, so it gets a function that returns each."""
    expressions = {
        "type": f"BPF_MAP_TYPE_{declaration['type'].upper()}",
        "key_size": f"sizeof({declaration['key']})",
        "value_size": f"sizeof({declaration['value']})",
        "flags": declaration["flags"] or "0",
    }
    return "".join(
        f"int {attribute}_of_{declaration['name']}(void *unused) {{ return {expression}; }}\n"
        for attribute, expression in expressions.items()
    )
