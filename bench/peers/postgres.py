"""A real PostgreSQL as a Pod of a lab, at `postgres.data.svc.cluster.local`."""

from __future__ import annotations

import json
import os
import runpy
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

from bench.model import ROOT, Unavailable

_PORT: Final = 5432
_MANIFESTS: Final = """
---
{apiVersion: v1, kind: Namespace, metadata: {name: data}}
---
apiVersion: v1
kind: Service
metadata: {name: postgres, namespace: data}
spec: {selector: {app: postgres}, ports: [{port: 5432}]}
---
apiVersion: v1
kind: Pod
metadata: {name: postgres, namespace: data, labels: {app: postgres}}
spec:
  containers:
  - {name: main, image: postgres, command: %s, readinessProbe: {tcpSocket: {port: 5432}, periodSeconds: 1}}
"""


def find_programs() -> Path | None:
    directory: Path | None = runpy.run_path(str(ROOT / "examples/booking/local_postgres.py"))["programs"]()
    return directory


@contextmanager
def manifests(max_connections: int = 100) -> Iterator[str]:
    """Create an empty database, and yield the manifests of its server. Raises Unavailable."""
    programs = find_programs()
    if programs is None:
        raise Unavailable("PostgreSQL is not installed (scripts/setup test)")

    with tempfile.TemporaryDirectory() as data:
        shutil.chown(data, "nobody")
        as_nobody = ["setpriv", "--reuid=nobody"]  # PostgreSQL refuses to run as root
        initdb = [f"{programs}/initdb", "--no-sync", "--no-locale", "-A", "trust", "-U", "postgres", data]
        subprocess.run([*as_nobody, *initdb], check=True, cwd=data, stdout=subprocess.DEVNULL)
        with open(f"{data}/pg_hba.conf", "a") as rules:
            rules.write("host all all all trust\n")

        # On SIGTERM, PostgreSQL would wait for its clients.
        server = f"{programs}/postgres -F -D {data} -k '' -h 0.0.0.0 --max-connections={max_connections}"
        command = [*as_nobody, "sh", "-c", f"trap 'kill -INT $!; wait' TERM; {server} & wait"]
        yield _MANIFESTS % json.dumps(command)


def count_connections(pid: int) -> int:
    """Return how many connections to PostgreSQL a process has open."""
    sockets = set()
    for line in Path(f"/proc/{pid}/net/tcp").read_text().splitlines()[1:]:
        fields = line.split()
        if fields[2].endswith(f":{_PORT:04X}"):
            sockets.add(f"socket:[{fields[9]}]")

    # Read second, so that a connection and its replacement never both count.
    open_files = set()
    for fd in Path(f"/proc/{pid}/fd").iterdir():
        with suppress(FileNotFoundError):
            open_files.add(os.readlink(fd))
    return len(sockets & open_files)
