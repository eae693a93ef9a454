"""Load the BPF programs into the kernel.

They are compiled once: later starts, and all packet planes of a machine, use the result that the cache keeps.
"""

from __future__ import annotations

import logging
import os
import platform
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from pathlib import Path
from typing import Final

from juneau.packetplane.bpf import (
    abi,
    bpffs,
    compiled_program_cache,
    compiled_program_format,
    compiler,
    kernel_version,
    prog_load,
    source_inliner,
)
from juneau.packetplane.bpf.compiled_program_format import (
    CONNTRACK_RELEASE,
    CONNTRACK_SEARCH,
    EGRESS,
    POLICY_REMOVAL,
    PROGRAMS,
    REMOVAL,
    STEERING,
    VXLAN,
    WORKER,
    CompiledPrograms,
)
from juneau.packetplane.bpf.errors import KernelRejected
from juneau.packetplane.bpf.maps import MapInfo
from juneau.packetplane.bpf.prog_load import VerifierStats
from juneau.packetplane.types import PlaneError, PlaneSettings

SHIPPED: Final = Path(__file__).parent / "compiled" / f"{platform.machine()}.bpf"
"""The file of programs that were compiled with the package, for machines without bcc. It may be missing."""

_MAIN: Final = f"{EGRESS}.c"
_log: Final = logging.getLogger(__name__)


class LoadedProgram:
    """File descriptors of the loaded programs. Attached programs stay loaded after `close`."""

    def __init__(self, compiled: CompiledPrograms, fds: Mapping[str, int]) -> None:
        """`fds` has the file descriptor of each program, by the program's name."""
        self.compiled = compiled
        self._fds = dict(fds)
        self.fd = fds[EGRESS]
        self.steering_fd = fds[STEERING]
        """The file descriptor of the program that selects the TAP queue of each frame."""
        self.vxlan_fd = fds[VXLAN]
        """The file descriptor of the program for VXLAN packets from other nodes."""
        self.worker_fd = fds[WORKER]
        """The file descriptor of the program for packets that worker processes, which run services, write to
        their TAPs.
        """
        self.removal_fd = fds[REMOVAL]
        """The file descriptor of the program that removes entries of `endpoint_flow_map`."""
        self.policy_removal_fd = fds[POLICY_REMOVAL]
        """The file descriptor of the program that removes entries of `policy_flow_map`, the flows of Pods
        that a NetworkPolicy isolates.
        """
        self.conntrack_search_fd = fds[CONNTRACK_SEARCH]
        """The file descriptor of the program that finds the node's conntrack entries whose flows have ended.
        """
        self.conntrack_release_fd = fds[CONNTRACK_RELEASE]
        """The file descriptor of the program that subtracts deleted conntrack entries from their VPCs' flow
        counts, so that they no longer use up the VPCs' quotas.
        """

    def close(self) -> None:
        """Close the file descriptors. A second call does nothing."""
        while self._fds:
            os.close(self._fds.popitem()[1])


def source_directory() -> Path:
    """Return the directory of the C sources: inside the installed package, or `bpf/` of the checkout."""
    packaged = Path(__file__).parent / "src"
    return packaged if packaged.is_dir() else Path(__file__).parents[3] / "bpf"


def load(
    settings: PlaneSettings, switch: Callable[[LoadedProgram], None] = lambda new: None
) -> LoadedProgram:
    """Load the programs, and pin their maps. The pinned maps of an earlier run are reused.

    If such a map has another layout, `switch` is called, and must replace all attached programs by the new
    ones.

    Compiling the programs takes more than a second, but is rarely necessary. Raises PlaneError with the last
    lines of the compiler or the verifier.
    """
    try:
        return _load(settings, switch)
    except PlaneError as err:
        age = kernel_version.too_old()
        if age and not isinstance(err, KernelRejected):  # whose remedy says it
            raise PlaneError(f"{age}: {err}") from err
        raise


def _load(settings: PlaneSettings, switch: Callable[[LoadedProgram], None]) -> LoadedProgram:
    age = kernel_version.too_old()
    if age:
        _log.warning("%s (upgrade the kernel)", age)
    bpffs.ensure_directory(settings.pin_path)
    found = compiled(settings)
    fds: dict[str, int] = {}
    wanted = _sized(found.maps, settings)
    with ExitStack() as closing:
        with bpffs.open_maps(wanted, settings.pin_path, lambda: switch(LoadedProgram(found, fds))) as maps:
            for name in PROGRAMS:
                fds[name] = prog_load.load(found, name, maps)
                closing.callback(os.close, fds[name])
        closing.pop_all()
        return LoadedProgram(found, fds)


def verify(settings: PlaneSettings) -> None:
    """Raise PlaneError unless the kernel accepts all programs. The pinned maps are not touched."""
    found = compiled(settings)
    with bpffs.open_maps(_sized(found.maps, settings)) as fds:
        for name in PROGRAMS:
            os.close(prog_load.load(found, name, fds))


def statistics(settings: PlaneSettings) -> dict[str, VerifierStats]:
    """Return how much work each program is for the kernel's verifier, by the program's name.

    A daemon must not call this. It parses the verifier's log, whose format changes between kernels.

    Raises PlaneError if the programs cannot be compiled or loaded.
    """
    found = compiled(settings)
    with bpffs.open_maps(_sized(found.maps, settings)) as fds:
        return {name: prog_load.statistics(found, name, fds) for name in PROGRAMS}


def build(path: Path = SHIPPED) -> None:
    """Compile the programs of this installation into the file `path`.

    Raises PlaneError if compiling fails, and OSError if the file cannot be written.
    """
    source = source_directory() / _MAIN
    text = _read(source)
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(compiled_program_format.to_bytes(_compile(source, text), compiler.key(text)))


def compiled(settings: PlaneSettings) -> CompiledPrograms:
    """Return the compiled programs for the C sources of `settings`: those that come with the package if they
    match, or else those in the cache. Otherwise compile them, and store them in the cache.

    Raises PlaneError if the sources cannot be read or compiled.
    """
    source = (settings.bpf_source or source_directory()) / _MAIN
    text = _read(source)
    found = _shipped(text)
    if found:
        return found
    key = compiler.key(text, compiler.version())
    path = (settings.cache_path or compiled_program_cache.default_directory()) / f"{key}.bpf"
    found = compiled_program_format.from_bytes(compiled_program_cache.read(path), key)
    if found:
        return found
    new = _compile(source, text)
    try:
        compiled_program_cache.write(path, compiled_program_format.to_bytes(new, key))
    except OSError as err:
        _log.warning("write %s: %s (the next start compiles the BPF programs again)", path, err.strerror)
    return new


def needs_compiler() -> bool:
    """Return whether the package lacks compiled programs for this machine and the current C sources.

    Raises PlaneError if those sources cannot be read.
    """
    return _shipped(_read(source_directory() / _MAIN)) is None


def _shipped(text: str) -> CompiledPrograms | None:
    if not SHIPPED.exists():
        return None
    return compiled_program_format.from_bytes(SHIPPED.read_bytes(), compiler.key(text))


def _read(source: Path) -> str:
    try:
        return source_inliner.inlined(source)
    except OSError as err:
        raise PlaneError(f"read {err.filename}: {err.strerror} (is the installation complete?)") from err


def _compile(source: Path, text: str) -> CompiledPrograms:
    try:
        return compiler.compile_source(text)
    except PlaneError as err:
        raise PlaneError(f"compile {source}: {err}") from err


def _sized(declared: Mapping[str, MapInfo], settings: PlaneSettings) -> dict[str, MapInfo]:
    sizes = abi.map_sizes(settings.flow_entries)
    return {name: info._replace(max_entries=sizes[name]) for name, info in declared.items()}
