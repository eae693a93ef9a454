"""Compile the BPF programs with bcc. No other module imports bcc.

It runs in a process of its own, whose `main` reads the source from stdin and writes the result to stdout. In
our process, bcc would change the working directory of all threads and leave 100 MB of LLVM in memory.
"""

from __future__ import annotations

import ctypes
import hashlib
import os
import platform
import re
import subprocess
import sys
from collections.abc import Iterator
from glob import glob
from importlib.machinery import ModuleSpec, PathFinder
from importlib.util import module_from_spec
from pathlib import Path
from typing import Any, Final

from juneau.linux.capabilities import missing_privilege
from juneau.packetplane.bpf import (
    bpffs,
    compiled_program_format,
    declared_maps,
    global_function,
    kernel_headers,
    prog_load,
)
from juneau.packetplane.bpf.compiled_program_format import PROGRAMS, CompiledPrograms, Program
from juneau.packetplane.bpf.errors import KernelRejected, tail
from juneau.packetplane.bpf.maps import map_info
from juneau.packetplane.types import PlaneError

INSTALL: Final = "apt install python3-bpfcc, or install a wheel of a release; PyPI's bcc is another package"

_FORMAT: Final = 5
"""A version number that is part of the cache key of compiled programs.

Increase it when a change of this module, `declared_maps`, `global_function` or `compiled_program_format`
makes the same C source give a different result.
"""
_FLAGS: Final = ("-Wno-macro-redefined",)  # bcc's headers redefine macros of the kernel headers
# The opcode and the source register of an instruction that loads a map's address by its file descriptor.
_LOAD_64_BITS = 0x18
_MAP_FD = 1
_CLEAR_R0: Final = global_function.INSTRUCTION.pack(0xB7, 0, 0, 0)
_EXIT: Final = global_function.INSTRUCTION.pack(0x95, 0, 0, 0)
_LOG_EACH_INSTRUCTION: Final = 2
_SYSTEM: Final = ("/usr/lib/python3/dist-packages", "/usr/lib*/python3*/site-packages")
"""The directories where distributions install bcc. It uses only ctypes, so any Python can import it."""


def key(text: str, version: bytes = b"") -> str:
    """Return the cache key for the C source `text`: a hash of all that influences the result of compiling it.

    `version` is bcc's version, or empty for programs that come with juneau. Kernel headers have no influence,
    because the programs use only their stable part (UAPI).
    """
    parts = _FORMAT, platform.machine(), _FLAGS, PROGRAMS, version, text
    return hashlib.sha256(repr(parts).encode()).hexdigest()


def find_bcc() -> ModuleSpec | None:
    """Find bcc without importing it: in this environment, or else among the packages of the system."""
    directories = list(sys.path)
    for pattern in _SYSTEM:
        directories += sorted(glob(pattern))
    for directory in directories:
        spec = PathFinder.find_spec("bcc", [directory])
        # The unrelated `bcc` on PyPI has no libbcc.py.
        if spec and spec.origin and Path(spec.origin).with_name("libbcc.py").exists():
            return spec
    return None


def version() -> bytes:
    """Return the content of the installed bcc's version.py without importing it, or b"" if there is none."""
    found = find_bcc()
    if found is None or not found.origin:
        return b""
    file = Path(found.origin).with_name("version.py")
    return file.read_bytes() if file.exists() else b""


def compile_source(text: str) -> CompiledPrograms:
    """Compile C source in a subprocess. This takes over a second, and needs no privileges.

    If this process may load programs, the kernel's verifier checks them too.

    Raises PlaneError with the last lines of the compiler or the verifier.
    """
    # While a wheel is built, juneau is not installed.
    program = f"import sys; sys.path.append(sys.argv[1]); from {__name__} import main; sys.exit(main())"
    command = [sys.executable, "-P", "-c", program, str(Path(__file__).parents[3])]
    done = subprocess.run(command, input=text.encode(), capture_output=True, check=False)
    compiled = compiled_program_format.from_bytes(done.stdout, "") if done.returncode == 0 else None
    if compiled is None:
        cause = done.stdout.decode() or f"the compiler exited with {done.returncode}"
        raise PlaneError(f"{cause}{tail(done.stderr.decode(errors='replace'))}")
    return compiled


def main() -> int:
    try:
        bcc = _import_bcc()
        with kernel_headers.provided():
            compiled = _compile(bcc, sys.stdin.buffer.read().decode())
    except PlaneError as err:
        print(err, end="")
        return 1
    sys.stdout.buffer.write(compiled_program_format.to_bytes(compiled, ""))
    return 0


def _import_bcc() -> Any:
    spec = find_bcc()
    if spec is None or spec.loader is None:
        raise PlaneError(f"bcc is not installed ({INSTALL})")
    bcc = sys.modules["bcc"] = module_from_spec(spec)
    try:
        spec.loader.exec_module(bcc)
    except (ImportError, OSError) as err:  # OSError comes from loading its C library
        raise PlaneError(f"import {spec.origin}: {err} ({INSTALL})") from err
    return bcc


def _compile(bcc: Any, text: str) -> CompiledPrograms:
    def code_of(symbol: str) -> bytes:
        return bytes(module.dump_func(symbol.encode()))

    try:
        source = global_function.rewritten(declared_maps.rewritten(text))
        module = bcc.BPF(text=source.encode(), cflags=_FLAGS)

        map_names = dict(_maps_of_bcc(bcc, module))
        maps = {name: map_info(fd) for fd, name in map_names.items()}
        for name, placeholder in declared_maps.placeholders(text).items():
            map_names[placeholder] = name
            maps[name] = declared_maps.info(name, code_of)

        programs = {}
        for name in PROGRAMS:
            code, functions = global_function.linked(name, text, code_of)
            programs[name] = Program(code, _map_places(code, map_names), functions)
    except Exception as err:  # bcc raises plain Exception
        raise PlaneError(str(err)) from err
    license_ = bcc.lib.bpf_module_license(module.module).decode()
    compiled = CompiledPrograms(license_, maps, programs)

    # Without privileges, as in `docker build`, the verifier first sees the programs when a node loads them.
    if not missing_privilege():
        _verify(bcc, module, compiled)
    return compiled


def _verify(bcc: Any, module: Any, compiled: CompiledPrograms) -> None:
    """Load the programs once in this process, because only bcc knows the source lines for an error."""
    with bpffs.open_maps(compiled.maps) as fds:
        for name, program in compiled.programs.items():
            try:
                os.close(prog_load.load(compiled, name, fds))
            except KernelRejected as err:
                if not err.verifier_log:
                    raise
                log = _with_source_lines(err.verifier_log, _source_lines(bcc, module, name, program))
                raise PlaneError(f"{err.cause}{tail(log)}") from err


def _source_lines(bcc: Any, module: Any, name: str, program: Program) -> dict[int, str]:
    """Return the verifier's comment on each instruction that begins a source line, by its index in `program`.

    bcc tells the lines only to the kernel, and cannot load a linked program. So in place of each function, it
    loads as many instructions that do nothing, and the verifier logs these with the function's lines.
    """
    starts = {global_function.symbol_of(function.name): function.start for function in program.functions}
    comments = {}
    for symbol, start in {name: 0, **starts}.items():
        length = len(module.dump_func(symbol.encode())) // len(_EXIT)
        code = _CLEAR_R0 * (length - 1) + _EXIT
        log = ctypes.create_string_buffer(1 << 22)
        what = PROGRAMS[name], symbol.encode(), code, len(code), b"GPL", 0
        bcc.lib.bcc_func_load(module.module, *what, _LOG_EACH_INSTRUCTION, log, len(log), None, -1)
        for comment, index in re.findall(r"^(; .*)\n(\d+): \(", log.value.decode(), re.MULTILINE):
            comments[start + int(index)] = comment
    return comments


def _with_source_lines(log: str, comments: dict[int, str]) -> str:
    lines = []
    for line in log.splitlines():
        instruction = re.match(r"(\d+): \(", line)
        if instruction and int(instruction[1]) in comments:
            lines.append(comments[int(instruction[1])])
        lines.append(line)
    return "\n".join(lines)


def _maps_of_bcc(bcc: Any, module: Any) -> Iterator[tuple[int, str]]:
    """Yield the file descriptor and the name of each map that is declared with a macro of bcc.

    Our source has none, but that of `PlaneSettings.bpf_source` may.
    """
    handle = ctypes.c_void_p(module.module)
    bcc.lib.bpf_table_name.restype = ctypes.c_char_p
    for number in range(bcc.lib.bpf_num_tables(handle)):
        at = ctypes.c_size_t(number)
        yield bcc.lib.bpf_table_fd_id(handle, at), bcc.lib.bpf_table_name(handle, at).decode()


def _map_places(code: bytes, maps: dict[int, str]) -> tuple[tuple[int, str], ...]:
    """Return the places where `code` refers to maps. `maps` has their names by descriptor or placeholder."""
    places = []
    for start in range(0, len(code), 8):
        opcode = code[start]
        source_register = code[start + 1] >> 4
        if opcode == _LOAD_64_BITS and source_register == _MAP_FD:
            at = start + 4
            fd = int.from_bytes(code[at : at + 4], sys.byteorder)
            places.append((at, maps[fd]))
    return tuple(places)
