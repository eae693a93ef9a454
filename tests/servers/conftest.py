"""What the servers of the table need in every place, and what their clients see on kernel sockets."""

import asyncio
import os
import subprocess
import sys
from functools import cache
from pathlib import Path

import pytest

from tests.servers.server_table import HERE, ask
from tests.stand_ins.ports import is_bound, unused_ports
from tests.stand_ins.self_signed import certificate
from tests.timing.waiting import wait_until


@pytest.fixture(scope="session")
def server_cert(tmp_path_factory):
    folder = tmp_path_factory.mktemp("cert")
    (folder / "both.pem").write_bytes(b"".join(map(Path.read_bytes, certificate(folder, "server"))))
    return folder / "both.pem"


@pytest.fixture(scope="session")
def on_the_kernel(server_cert, tmp_path_factory):
    """Return what a row's client sees if the server runs without juneau."""

    @cache
    def seen(name):
        port, data_port = unused_ports(2)
        variables = {"SERVER_PORT": str(port), "DATA_PORT": str(data_port), "SERVER_CERT": str(server_cert)}
        variables["JUNEAU_SERVICE_STATE"] = str(tmp_path_factory.mktemp("state"))
        with subprocess.Popen(
            [sys.executable, HERE / "server_table.py", name], env=os.environ | variables
        ) as server:
            try:
                wait_until(lambda: server.poll() is not None or is_bound(port))
                return asyncio.run(ask(name, "127.0.0.1", port))
            finally:
                server.kill()

    return seen
