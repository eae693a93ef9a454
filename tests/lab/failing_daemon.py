"""Runs a node daemon that fails after a step of its start: `FOLDER STEP FAULT node OPTION…`.

FAULT is `error` or `SIGKILL`. With an empty STEP, the daemon works. FOLDER gets its readiness file, and the
file `failed` just before the fault. A failing daemon also logs there, and not into the node's log.
"""

import inspect
import os
import signal
import sys
from functools import wraps
from pathlib import Path

from juneau.cli.main import main
from juneau.control.store.client import ApiStore
from juneau.node.daemon import Daemon
from juneau.node.networking import host_link, wireguard
from juneau.node.networking.wireguard import Tunnel
from juneau.node.node import Node
from juneau.node.process import start
from juneau.node.process.node_lock import NodeLock
from juneau.node.sync import encryption
from juneau.node.sync.encryption import Encryption
from juneau.node.sync.ingress_guard import IngressGuard
from juneau.node.workers import dns_self_test
from juneau.node.workers.workers import Workers
from juneau.packetplane import vxlan
from juneau.packetplane.bpf import loader

STEPS = {
    "verify programs": (loader, "verify"),
    "list objects": (Daemon, "prefetch"),
    "take lock": (NodeLock, "take_over"),
    "load programs": (loader, "load"),
    "open VXLAN": (vxlan, "open_interface"),
    "connect host": (host_link, "connect"),
    "make namespace": (Tunnel, "_make_namespace"),
    "add inner VXLAN": (wireguard, "_add_vxlan"),
    "set key and port": (Tunnel, "_configure_wireguard"),
    "set mode in BPF": (Encryption, "start"),
    "guard interfaces": (IngressGuard, "start"),
    "start services": (Workers, "start"),
    "open sockets": (Daemon, "start"),
    "sync maps": (Node, "sync"),
    "test DNS": (dns_self_test, "run"),
    "publish key": (Encryption, "_apply_claims"),
    "withdraw key": (ApiStore, "remove_annotation"),
    "move addresses": (Workers, "wait_serving"),
    "remove tunnel": (Tunnel, "remove"),
}
"""The steps of a start beside a running daemon, in their order. Each ends when its function returns."""


def fail_after(owner, name, fail):
    step = getattr(owner, name)

    @wraps(step)
    def plain(*arguments, **options):
        step(*arguments, **options)
        fail()

    @wraps(step)
    async def awaited(*arguments, **options):
        await step(*arguments, **options)
        fail()

    setattr(owner, name, awaited if inspect.iscoroutinefunction(step) else plain)


def inject(folder, step, fault):
    def fail():
        (folder / "failed").touch()
        if fault == "SIGKILL":
            signal.raise_signal(signal.SIGKILL)
        raise RuntimeError("a planted defect")

    def lock_unless_restarted(*arguments, is_restart, **options):
        # A restarted daemon normally loses the race for the lock. A busy machine must not change that.
        if is_restart:
            signal.pause()
        return lock_node(*arguments, is_restart=is_restart, **options)

    fail_after(*STEPS[step], fail)
    lock_node = start.lock_node
    start.lock_node = lock_unless_restarted
    with (folder / "log").open("w") as log:
        for stream in (sys.stdout, sys.stderr):
            os.dup2(log.fileno(), stream.fileno())


if __name__ == "__main__":
    _, folder, step, fault, *arguments = sys.argv
    if step:
        inject(Path(folder), step, fault)

    if step in ("", "remove tunnel"):
        encryption._LINGER_S = 1.0  # it only makes each test longer
    else:
        # The fault must come before the tunnel is removed, also on a busy machine. Otherwise the old daemon
        # needs a new WireGuard interface, which the test must supply if the kernel has no WireGuard.
        encryption._LINGER_S = 3600.0
    sys.argv = ["juneau", *arguments, f"--ready-file={folder}/ready"]
    main()
