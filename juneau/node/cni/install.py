"""Installs the CNI plugin on the node, with a configuration that sorts before that of the cluster network.

The container runtime uses the first configuration in its directory. Ours is a copy of the next one, with one
plugin: `juneau-cni`, which delegates to the plugins of the next one. Name and version are the same, so those
plugins find the state that they have stored under them, before and after juneau is installed.
"""

from __future__ import annotations

import asyncio
import filecmp
import json
import logging
import os
import shutil
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, Final

from juneau.node.cni.settings import CniSettings

log = logging.getLogger(__name__)

PROGRAM: Final = "juneau-cni"
CONFIGURATION: Final = "00-juneau.conflist"
_POLL_S: Final = 2.0
"""How often to check the cluster network's CNI configuration for changes."""
_MARGIN_S: Final = 10
"""The seconds that the plugin waits for the daemon's response in addition to `CniSettings.timeout_s`."""
_CAPABILITIES: Final = ("io.kubernetes.cri.pod-annotations", "portMappings")
"""The capabilities that tell the plugin whether a Pod is in a VPC, and whether it requests what VPCs lack."""


async def keep_installed(settings: CniSettings, report: Callable[[str], object] = str) -> None:
    """Install the plugin, and track the cluster network's CNI configuration until cancelled.

    `report` is called with why the container runtime would not call the plugin, or with "" if it would.
    """
    problem = ""
    while True:
        try:
            if not await asyncio.to_thread(_is_copied, settings):
                await asyncio.to_thread(copy_program, settings)
            report(await asyncio.to_thread(configure, settings))
            problem = ""
        except Exception as error:
            report(f"install the CNI plugin: {error}")
            if problem != str(error):
                problem = str(error)
                trace = None if isinstance(error, OSError) else error
                log.error("install the CNI plugin: %s (Pods cannot join a VPC)", problem, exc_info=trace)
        await asyncio.sleep(_POLL_S)


def is_in_use(settings: CniSettings) -> bool:
    """Return whether our configuration exists, and no other one sorts before it."""
    try:
        path, _ = next(_others(settings.conf_dir), (None, None))
        is_preceded = path is not None and path.name < CONFIGURATION
        return (settings.conf_dir / CONFIGURATION).exists() and not is_preceded
    except OSError:  # `keep_installed` reports it
        return False


def configure(settings: CniSettings) -> str:
    """Write our CNI configuration, and return why the container runtime does not use it, or "" if it does.

    Ours is written only once the cluster has another one, because without that the node must not look ready.

    Ours stays while the cluster network's CNI agent restarts, which may remove its file and write it again.
    Otherwise a Pod that starts in between would be outside of its VPC for ever.
    """
    ours = settings.conf_dir / CONFIGURATION
    before = ours.read_text() if ours.exists() else ""
    path, found = next(_others(settings.conf_dir), (None, None))
    if path is None or found is None:
        return "" if before else f"{settings.conf_dir} has no CNI configuration (is node.cniConfDir right?)"
    problem = ""
    if path.name < CONFIGURATION:
        problem = f"{path} sorts before {CONFIGURATION}: Pods cannot join a VPC"
    wanted = wrap(found, settings)
    wanted["plugins"] += _appended(before)
    text = json.dumps(wanted, indent=2)
    if text != before:
        _replace(ours, text.encode(), 0o600)
        log.info("the CNI plugin delegates Pods outside of VPCs to %s", path.name)
        if problem:
            log.error("%s", problem)
    return problem


def _appended(text: str) -> list[dict[str, Any]]:
    """Return the plugins that follow `juneau-cni` in `text`, our existing configuration. istio-cni, for
    example, appends itself to the first configuration.
    """
    try:
        return list(json.loads(text)["plugins"][1:])
    except (ValueError, LookupError, TypeError):
        return []


def wrap(network: dict[str, Any], settings: CniSettings) -> dict[str, Any]:
    """Return our configuration list: a copy of the cluster network's list `network`, whose only plugin is
    `juneau-cni`, which delegates to the original plugins.
    """
    capabilities = {
        name
        for plugin in network["plugins"]
        for name, use in (plugin.get("capabilities") or {}).items()
        if use
    }
    plugin = {
        "type": PROGRAM,
        "capabilities": dict.fromkeys(sorted(capabilities.union(_CAPABILITIES)), True),
        "socket": str(settings.socket),
        "records": str(settings.records),
        "timeoutSeconds": int(settings.timeout_s) + _MARGIN_S,
        "plugins": network["plugins"],
    }
    return network | {"plugins": [plugin]}


def uninstall(settings: CniSettings) -> list[str]:
    """Remove our configuration, the daemon's CNI socket and the container records. Return the paths that
    existed.

    The plugin's binary stays. It works without them, and CRI-O calls it for DEL of a Pod that started
    earlier.
    """
    files = [settings.conf_dir / CONFIGURATION, settings.socket]  # in this order
    removed = [str(path) for path in (*files, settings.records) if path.exists()]
    for path in files:
        path.unlink(missing_ok=True)
    shutil.rmtree(settings.records, ignore_errors=True)
    return removed


def _others(directory: Path) -> Iterator[tuple[Path, dict[str, Any]]]:
    """Yield the path and content of each CNI configuration except ours, in the order of the container
    runtime. That of a single plugin is converted to a list, and invalid files are skipped.

    One that contains or names ours is left out: each would call the other for ever. Multus writes such a one
    if it takes the first configuration as its default network.
    """
    for path in sorted(directory.iterdir()):
        if path.suffix in (".conflist", ".conf", ".json") and path.name != CONFIGURATION:
            try:
                text = path.read_text()
                found = json.loads(text)
                if path.suffix != ".conflist":  # a single plugin
                    header = {key: found[key] for key in ("cniVersion", "name") if key in found}
                    found = header | {"plugins": [found]}
                types = [plugin["type"] for plugin in found["plugins"]]
            except (OSError, ValueError, LookupError, TypeError) as error:
                log.warning("%s: not a CNI configuration: %r", path, error)
                continue
            if types and PROGRAM not in text and CONFIGURATION not in text:
                yield path, found


def _is_copied(settings: CniSettings) -> bool:
    """Return whether the CNI binary directory has an identical copy of our plugin.

    An upgrade of another CNI plugin may replace the whole directory.
    """
    program = settings.bin_dir / PROGRAM
    return program.exists() and filecmp.cmp(settings.plugin, program)


def copy_program(settings: CniSettings) -> None:
    _replace(settings.bin_dir / PROGRAM, settings.plugin.read_bytes(), 0o755)


def _replace(path: Path, content: bytes, mode: int) -> None:
    """Write a file atomically: the container runtime may use it at any moment."""
    new = path.with_name(f".{path.name}.new")
    new.write_bytes(content)
    new.chmod(mode)
    os.replace(new, path)
