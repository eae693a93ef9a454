"""Loads the BPF programs on one of Debian's kernels, under QEMU, and compares their cost with our budgets.

Verifiers differ so much that one kernel says little about another. The guest has no Python, only load.c, so
that a boot takes seconds.
"""

from __future__ import annotations

import math
import os
import re
import subprocess
from collections.abc import Iterator, Sequence
from pathlib import Path
from struct import pack
from typing import Final, NamedTuple

from juneau.packetplane.bpf import abi, btf, global_function, prog_load
from juneau.packetplane.bpf.compiled_program_format import PROGRAMS, CompiledPrograms

SERIES: Final = ("6.1", "6.12", "6.18", "newest")

# The kernel's limits are 1,000,000, 64, 512 and 8. Maps need no margin: every kernel counts them alike.
MAX_INSTRUCTIONS: Final = 100_000
MAX_MAPS: Final = 64
MAX_STACK_BYTES: Final = 448
MAX_FRAMES: Final = 7

_HERE: Final = Path(__file__).parent
_FIRST_MAP_FD: Final = 100
_FRAME_BYTES: Final = 32
"""Linux 6.1 rounds each stack frame up to a multiple of this. Later versions do so if the JIT is off."""
_TIMEOUT_S: Final = 900
_QEMU: Final = "qemu-system-x86_64 -accel tcg -cpu Nehalem -m 1024 -nodefaults -display none -no-reboot"
_BOOT_OPTIONS: Final = (
    "console=ttyS0 quiet panic=-1 mitigations=off init_on_alloc=0 cryptomgr.notests"
    " no_timer_check"  # that check fails if the machine is busy
)


class Load(NamedTuple):
    program: str
    has_kernel_btf: bool = True
    """If False, the program is loaded as it would be on a kernel without CONFIG_DEBUG_INFO_BTF."""

    def __str__(self) -> str:
        return self.program if self.has_kernel_btf else f"{self.program} without BTF"


class Result(NamedTuple):
    rejection: str = ""
    instructions: int = 0
    maps: int = 0
    stack_bytes: int = 0
    frames: int = 0

    def __str__(self) -> str:
        stack = f"{self.stack_bytes} bytes of stack in {self.frames} frames"
        return self.rejection or f"{self.instructions:,} verified instructions, {self.maps} maps, {stack}"

    def problems(self) -> Iterator[str]:
        if self.rejection:
            yield self.rejection
        for what, used, budget in (
            ("verified instructions", self.instructions, MAX_INSTRUCTIONS),
            ("maps", self.maps, MAX_MAPS),
            ("bytes of stack", self.stack_bytes, MAX_STACK_BYTES),
            ("nested frames", self.frames, MAX_FRAMES),
        ):
            if used > budget:
                yield f"{used:,} {what}, but the budget is {budget:,}"


def kernel_image(series: str) -> Path:
    """Return the image of the latest cloud kernel of a series. The first time, it is downloaded."""
    folder = subprocess.check_output([_HERE / "get", series, "cloud-amd64"], text=True).strip()
    [image] = Path(folder).glob("boot/vmlinuz-*")
    return image


def verify(image: Path, compiled: CompiledPrograms, loads: Sequence[Load], work: Path) -> dict[Load, Result]:
    """Boot `image`, and return what it says about each of `loads`. `work` is an empty directory."""
    (work / "programs").write_bytes(b"".join(_guest_input(compiled, loads)))
    subprocess.run(["gcc", "-static", "-Wall", "-o", work / "init", _HERE / "load.c"], check=True)
    cpio = ["cpio", "--quiet", "--create", "--format=newc", "--file=initrd"]
    subprocess.run(cpio, input=b"init\nprograms\n", cwd=work, check=True)

    guest = ["-kernel", str(image), "-initrd", "initrd", "-append", _BOOT_OPTIONS]
    ports = ["-serial", "file:console", "-serial", "file:report"]
    subprocess.run([*_QEMU.split(), *guest, *ports], cwd=work, check=True, timeout=_TIMEOUT_S)

    reports = re.split(r"^@ ", (work / "report").read_text(), flags=re.MULTILINE)[1:]
    if len(reports) != len(loads):
        raise RuntimeError(f"{image.name} has ended early:\n{(work / 'console').read_text(errors='replace')}")
    return {
        load: _result(report, compiled.programs[load.program].code)
        for load, report in zip(loads, reports, strict=True)
    }


def _guest_input(compiled: CompiledPrograms, loads: Sequence[Load]) -> Iterator[bytes]:
    """Yield the parts of the file that load.c reads."""
    sizes = abi.map_sizes(abi.FLOW_MAP.max_entries)
    yield pack("=I", len(compiled.maps))
    for name, info in compiled.maps.items():
        yield pack("=5I", *info._replace(max_entries=sizes.get(name, info.max_entries)))

    fds = {name: fd for fd, name in enumerate(compiled.maps, _FIRST_MAP_FD)}
    yield pack("=I", len(loads))
    for load in loads:
        program = compiled.programs[load.program]
        description = btf.describe(load.program, program.functions, has_kernel_btf=load.has_kernel_btf)
        for part in (description.btf, description.func_info, program.linked(fds), compiled.license.encode()):
            yield pack("=I", len(part)) + part
        yield pack("=I", PROGRAMS[load.program])


def _result(report: str, code: bytes) -> Result:
    numbers, _, log = report.partition("\n")
    error, instructions, maps = map(int, numbers.split())
    if error:
        return Result(rejection=f"{os.strerror(error)}\n{log}")

    frames = [math.ceil(max(size, 1) / _FRAME_BYTES) * _FRAME_BYTES for size in prog_load.stack_frames(log)]
    return Result(
        instructions=instructions,
        maps=maps,
        stack_bytes=global_function.deepest_stack(code, frames),
        frames=global_function.deepest_stack(code, [1] * len(frames)),
    )
