"""`juneau lab logs`, and the levels of logs."""

from __future__ import annotations

import logging
import os
from datetime import datetime, timedelta
from pathlib import Path

import pytest

from juneau.base import log_levels
from juneau.lab.log_reader import LogFile, of_worker, since, workers
from tests.lab.labcli import TWO_VPCS, LabCli, pod
from tests.timing.waiting import wait_until

TRACE = b"Traceback (most recent call last):\n  File x\n\nRuntimeError: on purpose\n"
LOG = (
    b"2026-12-21 13:43:52,779 INFO juneau.node.daemon: node lab runs\n"
    b"2026-12-21 13:43:53,000 ERROR [a/hello.py] hello: failed\n"
    + TRACE
    + b"2026-12-21 13:43:53,001 INFO [other] other: [a/hello.py] is not mine\n"
    + TRACE
)
SERVICE = """
import logging
from juneau.services import VirtualService

log = logging.getLogger("talker")

async def handle(reader, writer):
    log.debug("a detail")
    log.error("a problem", exc_info=RuntimeError("on purpose"))
    writer.close()

class Talker(VirtualService):
    name, offset, tcp_ports = "talker", 3, (8080,)
    handle_tcp = staticmethod(handle)
"""


def test_a_traceback_belongs_to_the_record_before_it(tmp_path: Path):
    chosen = b"".join(filter(of_worker("a/hello.py"), LOG.splitlines(keepends=True)))
    assert chosen == b"2026-12-21 13:43:53,000 ERROR [a/hello.py] hello: failed\n" + TRACE
    (tmp_path / "log").write_bytes(LOG)
    assert workers(tmp_path / "log") == {"a/hello.py", "other"}


def test_only_records_of_the_last_minutes():
    times = [datetime.now() - timedelta(minutes=minutes) for minutes in (11, 9)]
    lines = [f"{time:%Y-%m-%d %H:%M:%S},000 INFO x: y\n".encode() for time in times]
    assert list(filter(since(600), [b"before\n", *lines, b"more\n"])) == [lines[1], b"more\n"]


def test_a_file_is_followed_when_it_is_replaced_or_emptied(tmp_path: Path):
    path = tmp_path / "log"
    file = LogFile(path)
    assert list(file.read()) == []
    path.write_bytes(b"one\ntw")
    assert list(file.read()) == [b"one\n"]
    with path.open("ab") as out:
        out.write(b"o\nunfinished")
    assert list(file.read()) == [b"two\n"]
    assert list(file.read()) == [b"unfinished"]
    with path.open("ab") as out:
        out.write(b" line\n")
    path.rename(tmp_path / "old")
    path.write_bytes(b"new\n")
    assert list(file.read()) == [b" line\n", b"new\n"]
    os.truncate(path, 0)
    assert list(file.read()) == []
    path.unlink()
    assert list(file.read()) == []
    file.close()


def test_levels_of_single_loggers():
    assert log_levels.levels("") == {"": logging.INFO}
    assert log_levels.levels("Error,a.b=debug") == {"": logging.ERROR, "a.b": logging.DEBUG}
    with pytest.raises(ValueError, match="'loud' is no log level"):
        log_levels.levels("a=loud")


@pytest.mark.root
def test_logs_of_a_lab(lab: LabCli):
    lab.write(SERVICE, "talker.py")
    echo = "echo started; printf unfinished; sleep infinity"
    text = TWO_VPCS + pod("a", "blue", command=["sh", "-c", echo])
    level = "info,talker=debug"
    lab.up(text, "--service", f"{lab.folder}/talker.py:Talker", "--log-level", level)
    following = lab.start("lab", "logs", "talker", "--follow")
    assert lab.in_pod(
        "a", "python3", "-c", "import socket; socket.create_connection(('10.80.0.3', 8080)).recv(1)"
    )
    wait_until(lambda: "on purpose" in lab.ok("lab", "logs"))
    assert "INFO juneau.node.daemon: " in lab.ok("lab", "logs", "--since", "1h")
    assert lab.ok("lab", "logs", "--tail", "0") == ""
    own = lab.ok("lab", "logs", "talker.py")
    assert "DEBUG [" in own
    assert "RuntimeError: on purpose\n" in own
    assert "juneau.node.daemon" not in own
    last = lab.ok("lab", "logs", "talker", "--tail", "1")  # a worker that stalls adds its stack trace
    later = lab.ok("lab", "logs", "talker").splitlines(keepends=True)
    assert last in later[len(own.splitlines()) - 1 :]

    assert lab.ok("lab", "logs", "--pod", "a") == "started\nunfinished"
    assert lab.ok("lab", "logs", "--pod", "a", "-c", "main", "--tail", "1") == "unfinished"
    printed = lab.folder / "printed"
    with printed.open("w") as out:
        printing = lab.start("lab", "logs", "--pod", "a", "-f", stdout=out)
    wait_until(lambda: printed.read_text() == "started\nunfinished")  # before the Pod is replaced
    lab.write(text.replace("echo started", "echo again"))
    lab.ok("apply", "-f", f"{lab.folder}/lab.yaml")
    lab.ok("wait", "pod", "a")
    assert (
        "no container x in Pod default/a (containers: main)"
        in lab.run("lab", "logs", "--pod", "a", "-c", "x").stderr
    )
    assert "(pods: default/a)" in lab.run("lab", "logs", "--pod", "b").stderr
    assert "use --pod a)" in lab.run("lab", "logs", "a").stderr
    assert f"(packages: {lab.folder}/talker.py)" in lab.run("lab", "logs", "dns").stderr

    wait_until(lambda: "again\nunfinished" in printed.read_text())
    lab.ok("lab", "down")
    out, err = following.communicate(timeout=60)
    assert (out[: len(own)], err) == (own, f"lab {lab.settings.name!r} is down\n")
    assert "juneau.node.daemon" not in out
    printing.communicate(timeout=60)
    assert printed.read_text() == "started\nunfinishedagain\nunfinished"
    assert (following.returncode, printing.returncode) == (0, 0)
