"""Paths and timeouts that the CNI plugin and the node daemon share."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path


@dataclass(frozen=True, slots=True)
class CniSettings:
    """The settings for CNI. The plugin runs on the node itself, and needs `socket` and `records` at these
    paths.
    """

    conf_dir: Path
    """The directory with the container runtime's CNI configurations."""
    bin_dir: Path
    """The directory with the CNI plugins."""
    plugin: Path = Path("/usr/lib/juneau/juneau-cni")
    """The binary to install."""
    socket: Path = Path("/run/juneau/cni.sock")
    """Where the plugin sends its requests."""
    records: Path = Path("/var/lib/juneau/cni")
    """A directory with a file for each container that the daemon has connected."""
    timeout_s: float = 20.0
    """How long CNI ADD waits for a Pod to get its address and be connected. Then it fails, and the runtime
    tries again with a new sandbox.
    """
    startup_taint: str = ""
    """The key of a taint that the daemon removes from its Node when it is ready, besides juneau's own."""
    trusts_bin_dir: bool = False
    """Whether the runtime is known to search `bin_dir`, even if the cluster's own plugin is elsewhere."""
