"""curl downloads through the credential proxy in a real worker."""

import hashlib
import random
import shutil
from http.server import BaseHTTPRequestHandler

import pytest

from tests.lab.real_worker import (
    CREDENTIAL_PROXY_SETTINGS,
    HOST,
    KEY,
    UPSTREAM,
    CredentialProxyFiles,
    real_worker,
)
from tests.stand_ins.squid import squid, url_of
from tests.stand_ins.stand_in_internet import WebServer, serving
from tests.timing.waiting import wait_until

pytestmark = [pytest.mark.root, pytest.mark.slow]

DATA = random.Random(1).randbytes(5_000_000)
SIZES = range(100_000, len(DATA), 24_500)


class Files(BaseHTTPRequestHandler):
    """It closes its connection after each answer."""

    def do_GET(self):
        size = int(self.path[1:])
        self.send_response(200 if self.headers["Authorization"] == f"Bearer {KEY}" else 401)
        if SIZES.index(size) % 2:  # without a length, a lost end gives curl no error
            self.send_header("Content-Length", str(size))
        self.end_headers()
        self.wfile.write(DATA[:size])

    def log_message(self, *args):
        pass


def download(worker, proxy, sizes):
    server = worker.in_upstream(lambda: WebServer((UPSTREAM, 443), Files))
    server.socket = proxy.upstream_context.wrap_socket(server.socket, server_side=True)
    script = f'for size; do curl -fsS --cacert {proxy.ca} "https://{HOST}/$size" | sha256sum; done'
    with serving(server):
        done = worker.run_in_pod("sh", "-c", script, "-", *map(str, sizes))

    assert done.stderr == ""
    assert done.stdout.splitlines() == [f"{hashlib.sha256(DATA[:size]).hexdigest()}  -" for size in sizes]


def test_200_files_have_the_right_checksums(tmp_path):
    assert len(SIZES) == 200
    proxy = CredentialProxyFiles(tmp_path)
    with real_worker(tmp_path, *proxy.options, env=proxy.env, settings=CREDENTIAL_PROXY_SETTINGS) as worker:
        download(worker, proxy, SIZES)


def test_the_servers_connection_ends_with_that_of_the_pod(tmp_path):
    class KeepsConnections(Files):
        protocol_version = "HTTP/1.1"

        def finish(self):
            ended.append(self.client_address)

    ended = []
    proxy = CredentialProxyFiles(tmp_path)
    with real_worker(tmp_path, *proxy.options, env=proxy.env, settings=CREDENTIAL_PROXY_SETTINGS) as worker:
        server = worker.in_upstream(lambda: WebServer((UPSTREAM, 443), KeepsConnections))
        server.socket = proxy.upstream_context.wrap_socket(server.socket, server_side=True)
        url = f"https://{HOST}/{SIZES[1]}"  # this answer has a length, so the server keeps its connection
        script = f"for n in 1 2 3; do curl -fsS --cacert {proxy.ca} {url} {url} | wc -c; done"
        with serving(server):
            assert worker.run_in_pod("sh", "-c", script).stdout.split() == [str(2 * SIZES[1])] * 3
            wait_until(lambda: len(ended) == 3)


def test_files_arrive_through_a_companys_proxy(tmp_path, require):
    require("" if shutil.which("squid") else "no squid")
    proxy = CredentialProxyFiles(tmp_path)
    (proxy.secret / "https_proxy").write_text(url_of(UPSTREAM))
    sizes = SIZES[::15]
    with (
        real_worker(tmp_path, *proxy.options, env=proxy.env, settings=CREDENTIAL_PROXY_SETTINGS) as worker,
        squid(f"{worker.lab.netns}-out", UPSTREAM) as asked,
    ):
        download(worker, proxy, sizes)
        wait_until(lambda: asked() == [("CONNECT", f"{UPSTREAM}:443", "ada")] * len(sizes))
