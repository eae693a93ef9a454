"""The patches of `socket` stay for good, so they must not disturb one another, or any other code."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

import juneau

SOURCE = Path(juneau.__file__).parent


@pytest.mark.slow
def test_the_kit_a_tunnel_a_service_and_the_fuzzer_share_a_process_in_every_order():
    script = Path(__file__).with_name("four_users.py")
    command = [sys.executable, "-W", "error::RuntimeWarning", script]
    done = subprocess.run(command, check=True, capture_output=True, text=True)
    assert len(set(done.stdout.splitlines())) == 24, done.stderr


def files_with(pattern, *folders):
    files = [file for folder in folders for file in (SOURCE / folder).rglob("*.py")]
    return [str(file.relative_to(SOURCE)) for file in files if re.search(pattern, file.read_text())]


def test_one_module_patches_how_sockets_are_made():
    pattern = r"""socket\.socket = |ocket\.__new__ = |ocket, "__new__"|(?<!original\()socket, "socket\""""
    assert files_with(pattern, ".") == ["sockets/patches.py"]


def test_no_decision_depends_on_the_callers_frame():
    pattern = r"_getframe|currentframe|inspect\.stack|f_back"
    assert files_with(pattern, "sockets", "tunnel", "services/hosting") == []
