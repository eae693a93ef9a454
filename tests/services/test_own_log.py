"""A package may configure `logging` as it likes. juneau's own log stays as it is."""

import logging
import subprocess
import sys

import pytest

from juneau.lab.log_reader import of_worker
from juneau.supervision.child_process import with_name
from juneau.worker import load

PACKAGE = """
import logging.config, sys
from juneau.services import get_readiness

logging.config.dictConfig({
    "version": 1,
    "formatters": {"own": {"format": "own format: %(message)s"}},
    "handlers": {"out": {"class": "logging.StreamHandler", "stream": "ext://sys.stdout", "formatter": "own"}},
    "root": {"handlers": ["out"], "level": "ERROR"},
})
sys.stdout.reconfigure(line_buffering=True)

def app(environ, start_response):
    logging.getLogger("shop").error("logged")
    get_readiness().set_not_ready("no prices")
    print("printed")
    sys.stdout.buffer.write(b"bytes \\xc3")
    sys.stdout.buffer.write(b"\\xa9\\n")
    sys.stdout.flush()
    print("to stderr", file=sys.stderr)
    start_response("200 OK", [])
    return []
"""


@pytest.mark.parametrize(
    "read",
    [
        lambda name: load.load_services([name], installed=False),
        lambda name: load.load_package(*load.packages([load.ServiceReference(name)], installed=False)),
    ],
)
def test_a_process_that_reads_declarations_keeps_its_log(read, tmp_path, caplog):
    file = tmp_path / f"logs_{id(read)}.py"
    file.write_text(PACKAGE.replace("sys.stdout.reconfigure", "dict"))
    log, before = logging.getLogger("of.the.controller"), (logging.root.handlers.copy(), logging.root.level)
    read(f"{file}:app")
    log.warning("still heard")
    assert caplog.messages == ["still heard"]
    assert (logging.root.handlers, logging.root.level) == before


@pytest.mark.slow
def test_locally_juneau_logs_beside_the_package(tmp_path):
    (tmp_path / "shop.py").write_text(PACKAGE)
    options = "--local", "--local-port=0", "--service-state=state", "--exec=curl -s 127.0.0.1:$JUNEAU_PORT"
    command = [sys.executable, "-m", "juneau", "serve", "shop.py:app", *options]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=200)
    assert "own format: logged" in done.stdout + done.stderr
    assert "WARNING juneau.services.readiness: shop in VPC serve is not ready: no prices" in done.stderr


@pytest.mark.slow
@pytest.mark.parametrize(
    ("arguments", "logged"),
    [("level='WARNING'", "juneau uvicorn.access"), ("", "juneau uvicorn.access httpx")],
)
def test_the_first_basic_config_of_a_package_sets_the_level_of_its_libraries(arguments, logged):
    program = f"""
import logging
from juneau.worker.servers import own_log
logging.basicConfig(level="INFO", format="%(name)s")
own_log.separate("juneau")

logging.basicConfig({arguments})
logging.basicConfig(level="DEBUG")  # as a library may
for name in "juneau", "uvicorn.access", "httpx":
    logging.getLogger(name).debug("")
    logging.getLogger(name).info("")
"""
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=200)
    assert done.stderr.split() == logged.split()


OTHER = b"2026-01-01 00:00:00,000 INFO [other] print: a\n"


@pytest.mark.parametrize(
    "lines",
    [
        b"INFO - of Litestar\n  more\n",
        b"a\n2026-01-01 00:00:00,000 INFO in the usual format\n",
        OTHER,
    ],
)
def test_what_a_worker_writes_to_stderr_is_in_its_log_and_in_no_other(lines):
    log = (OTHER + with_name(lines, "a\\1.py")).splitlines(keepends=True)
    assert list(filter(of_worker("other"), log)) == [OTHER]
    assert list(filter(of_worker("a\\1.py"), log)) == log[1:]


@pytest.mark.parametrize("lines", [OTHER + b"Traceback:\n  File\n", b'{"level": "info"}\n', b""])
def test_its_records_and_json_are_unchanged(lines):
    assert with_name(lines, "other") == lines
