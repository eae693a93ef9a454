"""Wherever a new daemon fails during its start, the old one stays ready, and repairs the node.

Kubernetes deletes an old Pod that is not ready, and then goes on to the next node. All faults are on node
one. The other nodes have `optional`, which reaches a node in any mode.
"""

import fcntl
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, nullcontext, suppress
from itertools import count
from pathlib import Path
from tempfile import mkdtemp

import pytest

from juneau.node.observe import client
from juneau.packetplane.bpf import abi
from juneau.packetplane.maps.pinned_map_readers import open_map
from tests.lab.encrypted_overlay import WIREGUARD_PORT, overlay_in_mode
from tests.lab.failing_daemon import STEPS
from tests.timing.waiting import WAIT_TIMEOUT_S, wait_until

pytestmark = [pytest.mark.root, pytest.mark.slow]

CHANGES = [
    ("disabled", "disabled"),
    ("disabled", "optional"),
    ("optional", "disabled"),
    ("optional", "required"),
    ("required", "required"),
    ("required", "optional"),
]
MAY_HAVE_ADDRESSES = {"publish key", "withdraw key", "move addresses", "remove tunnel"}
"""After these steps the new daemon's DNS may be the one that answers, so queries are lost when it ends."""


def has_step(old, new, step):
    if step in ("make namespace", "add inner VXLAN"):
        return (old, new) == ("disabled", "optional")
    if step in ("withdraw key", "remove tunnel"):
        return (old, new) == ("optional", "disabled")
    if step in ("set key and port", "publish key"):
        return new != "disabled"
    return True


class Rollout:
    """Plays the kubelet of node one."""

    def __init__(self, overlay):
        self.overlay = overlay
        self._mode = None

    def _next_container(self, step="", fault=""):
        folder = Path(mkdtemp(dir=self.overlay.folder))
        self.overlay.program = "-m", "tests.lab.failing_daemon", str(folder), step, fault
        return folder

    def run_old_daemon(self, mode):
        if mode != self._mode:
            self._ready_file = self._next_container() / "ready"
            self.overlay.replace_daemon("one", mode)
            self._old_pid = self._active_pid()
            self._mode = mode
        wait_until(self.is_old_ready)

    @contextmanager
    def new_daemon(self, mode, step="", fault=""):
        """Yield its process and its folder. All its processes end with the block, as in a container."""
        old = self.overlay.daemons["one"]
        folder = self._next_container(step, fault)
        self.overlay.start_in_mode("one", mode)
        with self.overlay.daemons["one"] as new:
            self.overlay.daemons["one"] = old
            try:
                yield new, folder
            finally:
                new.kill()

    def is_old_ready(self):
        with self._ready_file.open() as file:
            try:
                fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
            except BlockingIOError:
                return True
        return False

    def _active_pid(self):
        with suppress(client.NodeError):
            return client.get(self.overlay.control("one"), "node")["pid"]
        return None

    def wait_for_repair(self):
        """Wait until the old daemon has the node again, and all its checks pass."""
        probe = "curl -s --noproxy '*' 127.0.0.1:9477/readyz || true"
        wait_until(
            lambda: self._active_pid() == self._old_pid and self.overlay.shell("one", probe).strip() == "ok"
        )
        self.overlay.settle("one")


@pytest.fixture(scope="module")
def rollout():
    with overlay_in_mode("optional") as overlay:
        yield Rollout(overlay)


@contextmanager
def all_the_time(check):
    """Repeat `check` in a thread during the block. It must never return a false value."""
    is_over = threading.Event()

    def repeat():
        results = [check()]
        while not is_over.wait(0.02):
            results.append(check())
        return results

    with ExitStack() as stack:
        repeating = stack.enter_context(ThreadPoolExecutor(1)).submit(repeat)
        stack.callback(is_over.set)
        yield
    assert all(repeating.result()), check


def no_query_lost(overlay):
    numbers = count()
    return all_the_time(lambda: not overlay.resolves("a", b"absent%d-%d" % (id(numbers), next(numbers))))


def check_node_is_in_mode(overlay, mode):
    with closing(open_map(overlay.plane("one"), abi.CONFIG_MAP)) as configs:
        config = abi.PlaneConfig.unpack(configs.get(abi.u32(0)))
    is_encrypted = mode != "disabled"

    assert config.requires_encryption == (mode == "required")
    assert config.max_segment == (1350 if is_encrypted else 1410)  # the Pods' MTU, less IPv4 and TCP
    assert bool(config.encrypted_ifindex) == bool(overlay.claim("one")) == is_encrypted
    assert overlay.tunnel("one").netns.exists() == is_encrypted
    assert ("juneau-nodes1" in overlay.shell("one", "ip link")) == is_encrypted

    overlay.wait_for_paths()
    assert overlay.resolves("a")


def test_a_taken_port_stops_the_new_daemon_which_leaves_no_tunnel(rollout):
    overlay = rollout.overlay
    rollout.run_old_daemon("disabled")

    with overlay.socket("one") as other_program, all_the_time(rollout.is_old_ready), no_query_lost(overlay):
        other_program.bind(("", WIREGUARD_PORT))
        logged = overlay.log("one").stat().st_size
        with rollout.new_daemon("optional") as (new, _):
            assert new.wait(WAIT_TIMEOUT_S) == 1
        rollout.wait_for_repair()

    log = overlay.log("one").read_bytes()[logged:].decode()
    assert "is UDP port 14790 in use?" in log
    assert "removed the encrypted overlay" not in log  # the old daemon has found nothing to remove
    check_node_is_in_mode(overlay, "disabled")


@pytest.mark.parametrize(
    ("old", "new", "step", "fault"),
    [
        (old, new, step, fault)
        for old, new in CHANGES
        for step in STEPS
        for fault in ("error", "SIGKILL")
        if has_step(old, new, step)
    ],
)
def test_the_old_daemon_stays_ready_and_restores_its_mode(rollout, old, new, step, fault):
    overlay = rollout.overlay
    rollout.run_old_daemon(old)

    with (
        all_the_time(rollout.is_old_ready),
        nullcontext() if step in MAY_HAVE_ADDRESSES else no_query_lost(overlay),
        rollout.new_daemon(new, step, fault) as (process, folder),
    ):
        wait_until(lambda: process.poll() is not None or (folder / "failed").exists())
        assert (folder / "failed").exists(), (folder / "log").read_text()
        if step == "remove tunnel":
            overlay.provide_wireguard("one")
        rollout.wait_for_repair()
    check_node_is_in_mode(overlay, old)
