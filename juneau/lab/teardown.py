"""Take a lab down from another process, or remove what a killed lab left behind."""

from __future__ import annotations

import logging
import os
import signal
import time

from juneau.base.asyncio_helpers import Report, silent
from juneau.lab.network import namespaces
from juneau.lab.pods.launch_plan import netns_prefix
from juneau.lab.settings import LabSettings
from juneau.lab.state import LabBusy, LabError, StateDir
from juneau.node.networking import host_link, veth
from juneau.node.workers import kernel_leftover_cleanup as workers

log = logging.getLogger(__name__)


def down(settings: LabSettings, *, report: Report = silent) -> list[str]:
    """Stop the lab, or remove what a killed one left behind. Return a description of each thing that was
    stopped or removed.

    `report` is called with progress messages. Raise LabError if the lab does not exit, or if another process
    holds its lock.
    """
    state = StateDir(settings.state_dir)
    stopped: list[str] = []
    if state.busy:
        report(f"stopping lab {settings.name!r}")
        pid = _stop_daemon(state, settings)
        stopped = [f"lab {settings.name!r} (pid {pid})"]
    try:
        with state.locked():
            removed = sweep(settings)
            state.remove()
    except LabBusy:
        holder = "another command, or by a lab with another JUNEAU_STATE_DIR"
        raise LabError(f"take lab {settings.name!r} down: locked by {holder}") from None
    return stopped + removed


def sweep(settings: LabSettings) -> list[str]:
    """End the processes in the Pods of a lab of this name, and remove its kernel objects, such as interfaces,
    network namespaces and BPF pins. Its state directory stays.

    It blocks, and returns descriptions of what it has removed, such as "veth NAME".
    """
    from juneau.packetplane.plane import cleanup

    pods = StateDir(settings.state_dir).pods()
    prefix = netns_prefix(settings.name)
    names = set(namespaces.names(prefix)) | {pod.netns for pod in pods}
    ifnames = [
        host_link.ifname(settings.plane.tap_name),
        *(pod.host_ifname for pod in pods if pod.host_ifname),
    ]

    def find() -> list[int]:
        return namespaces.processes(names, lambda mark: mark.startswith(prefix))

    ended = namespaces.end_processes(find, grace_s=settings.stop_grace_s)
    removed = [f"{ended} processes in pods"] if ended else []
    removed += [f"veth {ifname}" for ifname in veth.remove(ifnames)]
    removed += [f"network namespace {name}" for name in sorted(names) if namespaces.remove(name)]
    namespaces.release_directory()
    removed += cleanup(settings.plane)
    workers.cleanup(settings.plane.tap_name)
    return removed


def sweep_crashed(settings: LabSettings) -> None:
    """Remove what a killed lab of this name left behind. Call it while holding the lock."""
    state = StateDir(settings.state_dir)
    left = state.read()
    if left is None and not namespaces.names(netns_prefix(settings.name)):
        return
    pid = left.pid if left else "unknown"
    log.warning("lab %s (pid %s) was killed: removing what it left behind", settings.name, pid)
    sweep(settings)
    state.remove_contents()


def _stop_daemon(state: StateDir, settings: LabSettings) -> int:
    """Stop the lab's process with SIGTERM, and after `down_timeout_s` with SIGKILL. Return its pid, or 0 if
    it exited before it was signalled. Raise LabError if it does not exit.
    """
    signalled: set[int] = set()
    for number in (signal.SIGTERM, signal.SIGKILL):
        signalled.clear()
        deadline = time.monotonic() + settings.down_timeout_s
        while state.busy and time.monotonic() < deadline:
            record = state.read()
            if record is not None and record.alive and record.pid not in signalled:
                os.kill(record.pid, number)
                signalled.add(record.pid)
            time.sleep(0.02)
        if not state.busy:
            return max(signalled, default=0)
    raise LabError(f"stop lab {settings.name!r}: it does not exit (see {state.log})")
