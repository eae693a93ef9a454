"""The BPF file system (bpffs) and the maps that are pinned there."""

from __future__ import annotations

import ctypes
import logging
import os
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Final

from juneau.linux.libc import checked, libc
from juneau.packetplane import private_directories
from juneau.packetplane.bpf import abi, maps, tcx
from juneau.packetplane.bpf.errors import KernelRejected, failing
from juneau.packetplane.bpf.maps import MapInfo
from juneau.packetplane.bpf.migration import MERGED_LOAD_MAPS, is_usable, migrations_between, new_flows_paused
from juneau.packetplane.types import PlaneError

log = logging.getLogger(__name__)

MOUNT_POINT: Final = "/sys/fs/bpf"
_UNFINISHED: Final = "new_map"
"""The temporary name under which a new map is pinned. Renaming the pin then replaces the old map atomically.
"""


def ensure_directory(pin_path: str) -> None:
    """Create the directory `pin_path`, and first mount bpffs at /sys/fs/bpf if that is necessary.

    Raises PlaneError if the path is not on a bpffs, if other users can change the directory, or if mounting
    or creating fails.
    """
    if not is_on_bpffs(pin_path):
        if not Path(pin_path).is_relative_to(MOUNT_POINT):
            raise PlaneError(
                f"pin maps in {pin_path}: not on a bpf file system (choose a directory below {MOUNT_POINT})"
            )
        _mount()

    # bpffs answers these with EPERM, which would look like a missing privilege.
    if any(
        "." in part.name for part in (Path(pin_path), *Path(pin_path).parents) if not os.path.exists(part)
    ):
        raise PlaneError(f"make directory {pin_path}: bpffs allows no dot in a name (choose another one)")
    with failing(f"make directory {pin_path}"):
        try:
            private_directories.make(Path(pin_path), 0o700)
        except private_directories.UnsafeDirectory as err:
            if Path(err.filename) == Path(pin_path):  # another user may have put maps there
                raise PlaneError(f"pin maps in {pin_path}: {err.strerror} (remove it)") from err
            # The parent may hold the pins of other programs, so it must not be removed.
            remedy = "make root its owner, and run chmod go-w on it"
            raise PlaneError(f"pin maps below {err.filename}: {err.strerror} ({remedy})") from err


def is_on_bpffs(path: str) -> bool:
    return file_system_of(path, Path("/proc/self/mountinfo").read_text(encoding="utf-8")) == "bpf"


def file_system_of(path: str, mountinfo: str) -> str:
    """Return the type of the file system that contains `path`, which need not exist.

    `mountinfo` is the text of /proc/self/mountinfo. The longest matching mount point decides. Of several
    mounts on that point, the last one does.
    """
    best = ""
    kind = ""
    for line in mountinfo.splitlines():
        mount, _, rest = line.partition(" - ")
        point = mount.split(" ")[4].encode().decode("unicode_escape")
        if Path(path).is_relative_to(point) and len(point) >= len(best):
            best = point
            kind = rest.split(" ")[0]
    return kind


def _mount() -> None:
    with failing(f"mount bpffs on {MOUNT_POINT}"):
        checked(libc.mount(b"bpf", MOUNT_POINT.encode(), b"bpf", ctypes.c_ulong(0), None))


@contextmanager
def open_maps(
    wanted: Mapping[str, MapInfo], pin_path: str | None = None, switch: Callable[[], None] = lambda: None
) -> Iterator[dict[str, int]]:
    """Provide file descriptors of the `wanted` maps, by name, to a `with` block that loads programs.

    Maps that are pinned in `pin_path` are reused. The others are pinned if the block succeeds. Without
    `pin_path`, all are new, and their descriptors are closed after the block.

    A map that another version or other settings made differently is replaced, and its entries are copied.
    Then `switch` is called, which must replace the programs that use the old map.

    Raises PlaneError if a map cannot be created, opened or pinned.
    """
    with ExitStack() as closing:
        old = {}
        for name in (*wanted, *MERGED_LOAD_MAPS):
            path = f"{pin_path}/{name}"
            if pin_path and os.path.exists(path):
                with failing(f"open map {path}"):
                    old[name] = maps.open_pin(path)
                closing.callback(os.close, old[name])

        new = {}
        for name, info in wanted.items():
            if name not in old or not is_usable(maps.map_info(old[name]), info):
                new[name] = _create_map(name, info)
                closing.callback(os.close, new[name])

        yield {name: new[name] if name in new else old[name] for name in wanted}
        if pin_path:
            with failing(f"pin maps in {pin_path}"):
                _migrate(old, new, switch)
                _replace_pins(pin_path, new, wanted)


def _create_map(name: str, info: MapInfo) -> int:
    try:
        return maps.create_map(name, info)
    except OSError as err:
        raise KernelRejected(f"create map {name}", err) from err


def _migrate(old: dict[str, int], new: dict[str, int], switch: Callable[[], None]) -> None:
    """Copy the entries of the `old` maps that `new` ones replace, and call `switch` if there are such maps.

    Both have file descriptors by map name. The pins are replaced only afterwards, so if this process is
    killed here, the next one repeats the migration.
    """
    migrations = migrations_between(old, new)
    if not migrations:
        return
    with new_flows_paused(old, new):
        for migration in migrations.values():
            migration.copy()
        switch()
        for migration in migrations.values():
            migration.catch_up()
    log.info("converted to the layout of this version: %s", ", ".join(migrations))


def _replace_pins(directory: str, new: dict[str, int], wanted: Collection[str]) -> None:
    """Pin the `new` maps in `directory`, and remove the pins of maps that are not `wanted`."""
    unfinished = Path(directory, _UNFINISHED)
    unfinished.unlink(missing_ok=True)
    for name, fd in new.items():
        maps.pin(fd, str(unfinished))
        unfinished.replace(f"{directory}/{name}")

    # A map that only another version uses would be stale after a rollback.
    for pin in _pins(directory):
        if pin.name not in wanted and not pin.match(tcx.PINS):
            pin.unlink()


def _pins(directory: str) -> list[Path]:
    """Return the paths of the pins in `directory` that any version of juneau may have made: those named like
    a map of this version, and all that end with `_map`. So the names of future maps must end with `_map`.
    """
    names = {spec.name for spec in abi.MAPS}
    return sorted(pin for pin in Path(directory).glob("*") if pin.name in names or pin.name.endswith("_map"))


def remove_pins(pin_path: str) -> list[str]:
    """Remove juneau's pins, and the directory if it is then empty. Return the removed paths."""
    removed = []
    for pin in _pins(pin_path):
        pin.unlink()
        removed.append(str(pin))
    try:
        os.rmdir(pin_path)
    except OSError:
        return removed  # the directory does not exist, or contains other files
    return [*removed, pin_path]
