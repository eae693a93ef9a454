"""A real PostgreSQL as the Service postgres.data of a lab."""

import json
import runpy
import shutil
import subprocess
import tempfile

import pytest

from tests.doc_blocks import ROOT

DATABASE = """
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


@pytest.fixture
def database(require):
    """The manifests of a PostgreSQL that refuses an eleventh connection."""
    programs = runpy.run_path(str(ROOT / "examples/booking/local_postgres.py"))["programs"]()
    require("" if programs else "no PostgreSQL")

    with tempfile.TemporaryDirectory() as data:
        shutil.chown(data, "nobody")
        as_nobody = ["setpriv", "--reuid=nobody"]  # PostgreSQL refuses to run as root
        initdb = [programs / "initdb", "--no-sync", "--no-locale", "-A", "trust", "-U", "postgres", data]
        subprocess.run([*as_nobody, *initdb], check=True, cwd=data, stdout=subprocess.DEVNULL)
        with open(f"{data}/pg_hba.conf", "a") as rules:
            rules.write("host all all all trust\n")

        # On SIGTERM, PostgreSQL would wait for its clients.
        server = f"{programs}/postgres -F -D {data} -k '' -h 0.0.0.0 --max-connections=10"
        yield DATABASE % json.dumps(
            [*as_nobody, "sh", "-c", f"trap 'kill -INT $!; wait' TERM; {server} & wait"]
        )
