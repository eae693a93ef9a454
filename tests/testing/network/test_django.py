"""Django's async ORM, which depends on executors of one thread, thread-locals and context variables."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

EXPECTED = {
    "ids": [1, 2, 3, 4, 5],
    "updated": [1, 1, 1, 1, 1, 0] * 2,
    "rolled back": "UNIQUE constraint failed: bank_account.name",
    "iterated": [20, 21, 22, 23, 24],
    "sum": {"total": 110},
    "threads": 1,
    "replies": [{"count": 5}, {"a0": 20}, {"a1": 21}, {"a2": 22}],
}


def test_the_async_orm_gives_the_same_results_as_on_the_kernel(tmp_path):
    command = [sys.executable, str(Path(__file__).with_name("django_program.py")), str(tmp_path)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
    assert (done.returncode, done.stderr) == (0, "")
    assert json.loads(done.stdout) == [EXPECTED] * 4
