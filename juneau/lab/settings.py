"""Settings of a lab, and the environment variables that change them."""

from __future__ import annotations

import os
import re
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from hashlib import blake2b
from ipaddress import IPv4Address, IPv4Network
from pathlib import Path
from typing import Final

from juneau.base import log_levels
from juneau.model.tenant_trust import TRUSTING, Tenancy
from juneau.packetplane.types import PlaneSettings

DEFAULT_LAB: Final = "lab"
DEFAULT_BASE: Final = Path("/run/juneau")
NODE_ADDRESS: Final = IPv4Address("203.0.113.1")
"""The address of a lab's node. It is in a documentation range (RFC 5737), so no real address collides."""
_LAB_NAME: Final = re.compile(r"[a-z0-9]([-a-z0-9]{0,30}[a-z0-9])?")
_IFNAME_MAX: Final = 15
_SOCKET_PATH_MAX: Final = 107


@dataclass(frozen=True, slots=True)
class LabSettings:
    name: str = DEFAULT_LAB
    """The name of the lab. Labs with different names can be up at once."""
    state_base: Path = DEFAULT_BASE
    """The parent of all labs' state directories. The default is in /run, so that a reboot removes the state
    together with the kernel objects that it lists.
    """
    plane: PlaneSettings = field(default_factory=PlaneSettings)
    stop_grace_s: float = 2.0
    """Seconds between SIGTERM and SIGKILL for the commands of Pods. Short, because a lab keeps no data."""
    down_timeout_s: float = 20.0
    """Seconds that `lab down` waits for the lab to exit by itself, before it kills the lab."""
    start_timeout_s: float = 120.0
    """Seconds that a lab waits for the next of its Pods to start, or to become ready."""
    tenancy: Tenancy = TRUSTING
    uplink: bool = False
    """Whether ordinary Pods and NATGateways get egress through this machine's network."""
    extra_pod_cidrs: tuple[IPv4Network, ...] = ()
    """Further ranges that count as the cluster's Pod CIDRs, for example in admission and for blocking egress.

    The lab's own Pods get no addresses from them.
    """
    service_start_timeout_s: float | None = None
    """Seconds that a lab waits for a service's start. None means as long as for the node daemon."""

    @property
    def state_dir(self) -> Path:
        return self.state_base / self.name


def lab_settings(
    name: str,
    environ: Mapping[str, str] = os.environ,
    *,
    offload: bool = True,
    audit_policies: bool = False,
    kernel_dns_cache: bool = True,
) -> LabSettings:
    """Return the settings of lab `name`. Raises ValueError for an invalid name or environment variable."""
    if not _LAB_NAME.fullmatch(name):
        raise ValueError(
            f"lab name {name!r}: use 1 to 32 lower-case letters and digits, and '-' between them"
        )
    base = Path(environ.get("JUNEAU_STATE_DIR") or DEFAULT_BASE)
    if len(os.fsencode(base / name / "control.sock")) > _SOCKET_PATH_MAX:
        raise ValueError(f"JUNEAU_STATE_DIR {base}: too long for the path of a socket")
    try:
        log_levels.levels(environ.get(log_levels.VARIABLE, ""))
    except ValueError as error:
        raise ValueError(f"{log_levels.VARIABLE}: {error}") from None
    plane = PlaneSettings(
        offload=offload,
        audit_policies=audit_policies,
        kernel_dns_cache=kernel_dns_cache,
        busy_poll_us=_microseconds(environ, "JUNEAU_BUSY_POLL_US", PlaneSettings().busy_poll_us, digits=5),
        slow_send_us=_microseconds(environ, "JUNEAU_SLOW_SEND_US", PlaneSettings().slow_send_us, digits=9),
    )
    if name != DEFAULT_LAB:
        plane = replace(plane, tap_name=_tap_name(name), pin_path=f"/sys/fs/bpf/juneau-{name}")
    return LabSettings(name, base, plane)


def _microseconds(environ: Mapping[str, str], name: str, default: int, *, digits: int) -> int:
    text = environ.get(name) or str(default)
    if not (text.isascii() and text.isdigit() and len(text) <= digits):
        raise ValueError(f"{name} {text!r}: not a number of microseconds, allowed 0..{10**digits - 1}")
    return int(text)


def _tap_name(lab: str) -> str:
    name = f"jsvc-{lab}"
    return name if len(name) <= _IFNAME_MAX else "jsvc-" + blake2b(lab.encode(), digest_size=5).hexdigest()
