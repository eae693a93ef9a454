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
    initdb = shutil.which("initdb") or max(Path("/usr/lib/postgresql").glob("*/bin/initdb"), default=None)
    return initdb and Path(initdb).resolve().parent


@contextlib.contextmanager
def running():
    """Run a temporary PostgreSQL server, and yield its port. The user `postgres` needs no password."""
    with tempfile.TemporaryDirectory() as data, socket.socket() as reserved:
        # A bound socket that does not listen keeps the port free for the server.
        reserved.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        reserved.bind(("127.0.0.1", 0))
        port = reserved.getsockname()[1]

        options = {"cwd": data, "stdout": subprocess.DEVNULL}
        if os.geteuid() == 0:  # PostgreSQL refuses to run as root
            shutil.chown(data, "nobody")
            options["user"] = "nobody"
        initdb = [programs() / "initdb", "--no-sync", "--no-locale", "-A", "trust", "-U", "postgres", data]
        subprocess.run(initdb, check=True, **options)

        # -F turns off fsync, and -k "" the Unix socket.
        command = [programs() / "postgres", "-F", "-D", data, "-k", "", "-h", "127.0.0.1", "-p", str(port)]
        with subprocess.Popen([*command, "--log-min-messages=fatal"], **options) as server:
            try:
                wait_until_ready(server, port)
                yield port
            finally:
                server.send_signal(signal.SIGINT)  # a "fast shutdown", which does not wait for clients


def wait_until_ready(server, port):
    probe = [programs() / "pg_isready", "-q", "-U", "postgres", "-h", "127.0.0.1", f"-p{port}"]
    while subprocess.run(probe).returncode != 0:
        assert server.poll() is None, "PostgreSQL has exited"
        time.sleep(0.05)
