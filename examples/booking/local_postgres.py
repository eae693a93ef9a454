"""Runs a temporary PostgreSQL on loopback."""

import contextlib
import os
import shutil
import signal
import socket
import subprocess
import tempfile
import time
from pathlib import Path


def programs():
    """Return the directory of the server's programs, or None. Debian does not put them on PATH."""
    found = shutil.which("initdb") or max(Path("/usr/lib/postgresql").glob("*/bin/initdb"), default=None)
    return found and Path(found).resolve().parent


@contextlib.contextmanager
def running():
    """Yield the port. The user `postgres` needs no password."""
    with tempfile.TemporaryDirectory() as data, socket.socket() as reserved:
        reserved.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        reserved.bind(("127.0.0.1", 0))
        port = reserved.getsockname()[1]
        options = {"cwd": data, "stdout": subprocess.DEVNULL}
        if os.geteuid() == 0:  # PostgreSQL refuses to run as root
            shutil.chown(data, "nobody")
            options["user"] = "nobody"
        initdb = [programs() / "initdb", "--no-sync", "--no-locale", "-A", "trust", "-U", "postgres", data]
        subprocess.run(initdb, check=True, **options)
        command = [programs() / "postgres", "-F", "-D", data, "-k", "", "-h", "127.0.0.1", "-p", str(port)]
        with subprocess.Popen([*command, "--log-min-messages=fatal"], **options) as server:
            try:
                is_ready = [programs() / "pg_isready", "-q", "-U", "postgres", "-h", "127.0.0.1", f"-p{port}"]
                while subprocess.run(is_ready).returncode:
                    assert server.poll() is None, "PostgreSQL has exited"
                    time.sleep(0.05)
                yield port
            finally:
                server.send_signal(signal.SIGINT)
