"""juneau on Debian 13 with systemd, cgroup v2 and AppArmor, in an emulated machine: `make test-vm`."""

import json
import re
import shlex
import signal
import tempfile
from contextlib import ExitStack
from pathlib import Path

import pytest

from e2e.cluster.network import Network
from e2e.vm.machine import TIMEOUT_S, VirtualMachine
from tests.docs.doc_blocks import ROOT, block
from tests.lab.labcli import TWO_VPCS, pod
from tests.timing.waiting import wait_until
from tests.vm import memory_hogs

pytestmark = [pytest.mark.root(bpf=False), pytest.mark.timeout(3 * TIMEOUT_S)]

VENV = "/home/newcomer/juneau/.venv"
ACTIVATE = f". {VENV}/bin/activate"
LIKE_A_CONTAINER = "systemd-run --quiet --property=Delegate=yes --property=OOMPolicy=kill"
"""runc after 1.5.1 gives these properties to the unit of a container that the kubelet has asked for."""


@pytest.fixture(scope="module")
def machine():
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))  # short enough for a Unix socket
        switch = Network()
        stack.callback(switch.end)
        yield stack.enter_context(VirtualMachine(switch, 1, folder, has_real_time=False))


@pytest.fixture(scope="module")
def root(machine):
    return machine.log_in("root")


@pytest.fixture(scope="module")
def newcomer(machine, root):  # only root may log in before the boot is complete
    root.run("systemctl", "is-system-running", "--wait", check=False)
    return machine.log_in("newcomer")


def test_the_machine_is_like_those_of_our_users(root):
    assert root.shell("systemctl is-system-running --wait || systemctl --failed") == "running\n"
    assert root.shell("stat --file-system --format=%T /sys/fs/cgroup") == "cgroup2fs\n"
    assert root.shell("aa-enabled") == "Yes\n"
    assert "noexec" in root.shell("findmnt --output=OPTIONS /run")
    print(root.shell("uname -r; dpkg-query --show systemd apparmor; sysctl net.core.rmem_max"))


def test_sudo_make_demo_runs_a_lab_and_leaves_the_clone_to_its_owner(newcomer):
    assert "checks passed" in newcomer.shell("cd juneau; sudo JUNEAU_REQUIRE_ALL=1 make demo")
    assert newcomer.shell("find juneau ! -user newcomer") == ""


def test_the_lab_of_the_tutorial(root):
    tutorial = block("docs/start/write-a-service.md", "new", "sh")
    output = root.shell(f"{ACTIVATE}; export CI=1\n{tutorial}")  # with CI, Hypothesis has no deadline
    for expected in ("5 passed", "ann 1\nann 2\n", "ann 10\n", "removed lab"):
        assert expected in output


class TestRun:
    def run(self, newcomer, command):
        return newcomer.shell(f"{ACTIVATE}; mkdir -p job; cd job; {command} -- id -un", check=False)

    def test_where_user_namespaces_are_restricted_the_advised_command_works(self, root, newcomer):
        root.run("sysctl", "kernel.unprivileged_userns_clone=0")
        try:
            [advised] = re.findall("`(sudo .*?)`", self.run(newcomer, "juneau run"))
            assert self.run(newcomer, advised) == "newcomer\n"
        finally:
            root.run("sysctl", "kernel.unprivileged_userns_clone=1")

    def test_it_needs_no_sudo_under_the_apparmor_profile_for_bubblewrap(self, root, newcomer):
        profile = "/usr/share/apparmor/extra-profiles/bwrap-userns-restrict"
        root.run("apparmor_parser", "--replace", profile)
        try:
            assert "bwrap (enforce)" in root.shell("cat /sys/kernel/security/apparmor/profiles")
            assert self.run(newcomer, "juneau run") == "newcomer\n"
        finally:
            root.run("apparmor_parser", "--remove", profile)


def test_systemd_ends_a_container_in_which_the_kernel_has_killed_a_process(root):
    """Without this, the tests below would also pass if juneau left the killing to the kernel."""
    script = f"""
        cd /sys/fs/cgroup/system.slice/control.service
        mkdir init worker
        echo $$ >init/cgroup.procs
        echo +memory >cgroup.subtree_control
        echo 0 >memory.oom.group
        echo 16M >worker/memory.max
        (echo 0 >worker/cgroup.procs; exec python3 -S -c {shlex.quote(memory_hogs.IN_THE_WORKER)})
        sleep 60
    """
    root.write("/root/control.sh", script)
    root.shell(f"{LIKE_A_CONTAINER} --unit=control --wait sh /root/control.sh", check=False)
    assert root.shell("systemctl show --value --property=Result control") == "oom-kill\n"


class LabInContainer:
    """A lab in a unit of systemd, with its own process ids and mounts."""

    GROUP = "/sys/fs/cgroup/system.slice/lab.service"
    TOOL = """
---
apiVersion: v1
kind: Pod
metadata: {name: tool}
spec:
  initContainers:
  - name: copy
    image: none
    command: [cp, /bin/echo, /tools]
    volumeMounts: &m [{name: t, mountPath: /tools}]
  containers: [{name: main, image: none, command: [sh, -c, "/tools/echo it ran; sleep 1d"], volumeMounts: *m}]
  volumes: [{name: t, emptyDir: {}}]
"""

    def __init__(self, root):
        self._root = root
        root.write("/srv/lab.yaml", TWO_VPCS + pod("blue", "blue") + self.TOOL)
        root.write("/srv/eval_service.py", (ROOT / "tests/lab/eval_service.py").read_text())
        first_process = "env --ignore-signal=CHLD sleep infinity"  # so the kernel reaps orphans
        root.shell(f"{LIKE_A_CONTAINER} --unit=lab unshare --pid --fork --mount-proc {first_process}")
        self._pid = wait_until(
            lambda: root.shell("pgrep --cgroup /system.slice/lab.service -x sleep || true")
        )

        # The daemon could not move `unshare`, which is outside the PID namespace, out of the unit's cgroup.
        unshare = root.shell("systemctl show --value --property=MainPID lab").strip()
        root.shell(f"mkdir {self.GROUP}/init; echo {unshare} >{self.GROUP}/init/cgroup.procs")

        limit = f"--service-memory eval_service.py={memory_hogs.LIMIT_MIB}"
        up = f"juneau lab up -f lab.yaml --service eval_service.py:Anything {limit} --detach"
        self.shell(f"echo 0 >{self.GROUP}/cgroup.procs; cd /srv; {up}")
        assert self.shell(f"cat {self.GROUP}/jw*/memory.high") == f"{memory_hogs.LIMIT_MIB << 20}\n"

    def shell(self, script, check=True):
        enter = ("nsenter", f"--target={self._pid.strip()}", "--mount", "--pid")
        return self._root.run(*enter, "bash", "-ec", f"{ACTIVATE}; {script}", check=check).stdout

    def in_worker(self, code):
        """Run code in the worker, and return its result or the client's error."""
        client = shlex.join(["python3", "-S", "-c", memory_hogs.CLIENT, "10.80.0.20", code])
        return self.shell(f"nsenter --net=/run/netns/juneau.lab.default.blue {client}", check=False)

    def pids(self):
        """Return the process ids of the node daemon, the built-in services and the worker."""
        status = json.loads(self.shell("juneau lab status --output json"))
        return status["nodePid"], status["servicesPid"], status["workers"][0]["pid"]

    def log(self):
        return self.shell("cat /run/juneau/lab/node.log")


@pytest.fixture(scope="module")
def lab(root):
    return LabInContainer(root)


class TestLabInContainer:
    def test_a_pod_runs_a_program_from_an_empty_dir(self, lab):
        assert "it ran" in wait_until(lambda: lab.shell("juneau lab logs --pod tool"), TIMEOUT_S)

    @pytest.mark.parametrize(
        ("code", "status"),
        [(memory_hogs.IN_THE_PAGE_CACHE, 0), (memory_hogs.IN_A_CHILD, -signal.SIGKILL)],
        ids=["a large file is no reason to kill", "a large child is killed alone"],
    )
    def test_the_worker_survives(self, lab, code, status):
        before = lab.pids()
        assert lab.in_worker(code) == ""
        assert wait_until(lambda: lab.in_worker(memory_hogs.STATUS_OF_THE_CHILD), TIMEOUT_S) == f"{status:d}"
        assert lab.pids() == before

    def test_a_worker_over_its_limit_restarts_alone(self, lab):
        *others, worker = lab.pids()

        assert lab.in_worker(memory_hogs.IN_THE_WORKER) != "no limit"

        wait_until(lambda: lab.in_worker("result = 'serves'") == "serves", TIMEOUT_S)
        *others_now, worker_now = lab.pids()
        assert others_now == others
        assert worker_now != worker
        assert f"was OOM-killed, with a limit of {memory_hogs.LIMIT_MIB} MiB" in lab.log()
        assert "oom_kill 0\n" in lab.shell(f"cat {lab.GROUP}/memory.events")
