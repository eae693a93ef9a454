"""The state directory of a package in a lab, and where the sockets of a real worker lead."""

import os
import shutil
import signal
import sys
from pathlib import Path

import pytest

from tests.lab.labcli import TWO_VPCS, LabCli, pod
from tests.timing.waiting import wait_until

pytestmark = [pytest.mark.root, pytest.mark.slow]

CLIENT = """
import socket, sys
with socket.create_connection((sys.argv[1], 7100), 60) as sock:
    sock.sendall(sys.argv[2].encode())
    sock.shutdown(socket.SHUT_WR)
    print(sock.makefile().read(), end="")
"""
VISIT = """
import os, sqlite3, subprocess
db = sqlite3.connect(service.state_dir / "visits.db", isolation_level=None)
db.execute("create table if not exists visits (n)")
subprocess.run("umask 077; echo >>$JUNEAU_SERVICE_STATE/private", shell=True, check=True)
result = db.execute("insert into visits values (1)").lastrowid, os.getgid()
"""
LAST_WORDS = """
import atexit, time
service.file = open(service.state_dir / "last", "w")
atexit.register(service.file.write, "words")
atexit.register(time.sleep, 0.5)  # this runs first
result = 1
"""
PODS = pod("blue", "blue", "10.80.0.10") + pod("other", "blue", "10.80.0.11")


def run(lab, code, address="10.80.0.20"):
    return lab.in_pod("blue", sys.executable, "-c", CLIENT, address, code).stdout


def up(lab, *options):
    """`second` is another package. The state directory is beside the code of both."""
    (code := lab.folder / "code").mkdir(exist_ok=True)
    first = Path(shutil.copy(Path(__file__).with_name("eval_service.py"), code))
    (code / "second.py").write_text(first.read_text().replace("Anything", "Second").replace("= 20", "= 21"))
    services = f"--service={first}:Anything", f"--service={code}/second.py:Second"
    return lab.up(TWO_VPCS + PODS, *services, f"--service-state=eval-service={code}/state", *options)


def test_it_stays_writable_for_later_workers_and_no_other_package_reaches_it(lab: LabCli):
    state = lab.folder / "code/state"
    up(lab)
    first, group = eval(run(lab, VISIT))
    [worker] = [each for each in lab.status()["workers"] if "eval" in each["name"]]
    os.kill(worker["pid"], signal.SIGKILL)
    second, _ = eval(wait_until(lambda: run(lab, VISIT)))
    assert run(lab, f"import os; result = os.listdir({str(state)!r})", "10.80.0.21") == "[]"
    assert "has no state directory" in run(lab, VISIT, "10.80.0.21")
    assert "Read-only" in run(lab, f"open({str(state)!r} + '/x', 'w')", "10.80.0.21")
    lab.ok("lab", "down")
    os.chown(state / "visits.db", 0, 0)  # as after a restore by root
    up(lab)
    third, later_group = eval(run(lab, VISIT))
    assert (first, second, third) == (1, 2, 3)
    assert group != later_group


def test_a_directory_with_the_files_of_another_user_is_refused(lab: LabCli):
    (state := lab.folder / "code/state").mkdir(parents=True)
    (state / "notes").touch()
    with pytest.raises(AssertionError, match="has files of another user"):
        up(lab)
    assert (state / "notes").stat().st_uid == 0


def test_a_worker_reaches_its_client_but_no_other_pod(lab: LabCli):
    up(lab)
    send = "import socket; result = socket.socket(type=socket.SOCK_DGRAM).sendto(b'hello', (%r, 9))"
    assert run(lab, send % "10.80.0.10") == "5"
    assert "this Pod of VPC blue is no client of anything" in run(lab, send % "10.80.0.11")
    assert "not_a_client" in lab.ok("drops")


def test_a_worker_that_stops_runs_atexit_hooks_and_flushes_its_files(lab: LabCli):
    up(lab)
    assert run(lab, LAST_WORDS) == "1"
    lab.ok("lab", "down")
    assert (lab.folder / "code/state/last").read_text() == "words"
