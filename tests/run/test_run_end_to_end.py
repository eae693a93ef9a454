"""The README's `juneau run`, as the user who runs the tests. Only the test of a chroot needs root."""

import shlex
import shutil
import subprocess
import tempfile

import pytest

from tests.docs.doc_blocks import ROOT
from tests.run.run_machine import JUNEAU, TIMEOUT_S

pytestmark = pytest.mark.slow


def test_a_confined_client_reaches_a_handler_and_no_other_name(tmp_path, require, require_programs):
    require_programs("bwrap", "curl")
    probe = subprocess.run(["bwrap", "--unshare-net", "--ro-bind", "/", "/", "true"], capture_output=True)
    require(probe.stderr.decode())
    tmp_path.chmod(0o755)
    shutil.copy(ROOT / "examples/hello.py", tmp_path)
    options = "--serve=api.example.com=hello.py:handle", "--allow-read=."
    script = "curl -s http://api.example.com; curl -s http://www.example.com"
    command = [*JUNEAU, "run", *options, "sh", "-c", script]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=TIMEOUT_S)
    assert (done.returncode, done.stdout) == (6, "hello 11.80.0.250, this is hello of run (2/2)\n"), (
        done.stderr
    )
    assert done.stderr == "juneau: denied lookup of www.example.com (add --allow www.example.com)\n"


@pytest.mark.root
def test_in_a_chroot_the_command_sees_only_its_sandbox(tmp_path, require_programs):
    require_programs("bwrap")
    root, work = tmp_path / "root", tmp_path / "work"
    root.mkdir()
    work.mkdir()
    with tempfile.NamedTemporaryFile(dir="/var/tmp") as outside:
        script = f"ls -A /var/tmp; cd /..; test -e .{outside.name} || echo hidden"
        run = shlex.join([*JUNEAU, "run", "--allow-read=.", "sh", "-c", script])
        inside = shlex.join(["chroot", str(root), "env", f"--chdir={work}"])
        command = "unshare", "--mount", "sh", "-ec", f"mount --rbind / {root}; {inside} {run}"
        done = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT_S)
    assert (done.returncode, done.stdout) == (0, "hidden\n"), done.stderr
