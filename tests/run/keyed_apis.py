"""A machine for the tests of `juneau run --key`, with a stand-in for APIs and a Git host that want keys."""

import base64
import json
import os
import ssl
import subprocess
import threading
from contextlib import ExitStack, contextmanager, suppress
from http.server import BaseHTTPRequestHandler
from typing import NamedTuple

from juneau.lab.network import namespaces
from juneau.node.networking.netns import run_inside
from tests.run.run_machine import TIMEOUT_S, Caller, new_machine
from tests.stand_ins.registries import npm_tarball
from tests.stand_ins.self_signed import certificate
from tests.stand_ins.stand_in_internet import BARE, WebServer, serving

GUIDE = "docs/tools/run-an-agent.md"
KEY = "sk-proj-MadeUp0for1the2tests3of4juneau5AbCdEfGh"
GIT_KEY = "ghp_MadeUp0for1the2Git3host4ZyXwVuTsRqPo"
_ADDRESS = "11.1.0.50"
_NAMES = ("api.example.com", "git.example.com", "github.com")
_NAMES += ("api.openai.com", "chatgpt.com", "api.anthropic.com", "platform.claude.com")


class Call(NamedTuple):
    client: tuple
    method: str
    path: str
    headers: object
    body: bytes


class Api(BaseHTTPRequestHandler):
    """Repeats the credentials that it gets, and serves the repositories below `server.repositories`."""

    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def log_message(self, *args):
        pass

    def do_GET(self):
        body = self.read_body()
        self.server.calls.append(Call(self.client_address, self.command, self.path, self.headers, body))
        with suppress(OSError):
            self.answer(body)

    do_POST = do_HEAD = do_GET

    def read_body(self):
        if not self.headers["Transfer-Encoding"]:
            return self.rfile.read(int(self.headers["Content-Length"] or 0))
        body = b""
        while size := int(self.rfile.readline(), 16):
            body += self.rfile.read(size + 2)[:-2]
        self.rfile.readline()
        return body

    def answer(self, body):
        credential = self.headers["Authorization"] or self.headers["X-Api-Key"] or "none"
        if ".git/" in self.path:
            self.answer_git(credential, body)
        elif self.path.startswith("/npm/"):
            self.send(200 if credential == f"Bearer {KEY}" else 401, npm_tarball("hello"))
        elif self.path == "/silent":
            self.connection.settimeout(TIMEOUT_S)
            try:
                self.rfile.read(1)
            finally:
                self.close_connection = True
                self.server.has_seen_close.set()
        elif self.path.startswith("/mirror"):
            self.send(200, body)
            self.close_connection |= self.path == "/mirror-then-close"
        else:
            self.send(200, f"{credential}\n".encode(), {"X-Echo": credential})
            self.close_connection |= self.path == "/then-close"

    def answer_git(self, credential, body):
        if not base64.b64decode(credential.partition(" ")[2]).endswith(f":{GIT_KEY}".encode()):
            self.send(401, b"", {"WWW-Authenticate": 'Basic realm="git"'})
            return
        path, _, query = self.path.partition("?")
        env = {
            "PATH": os.environ["PATH"],
            "GIT_PROJECT_ROOT": self.server.repositories,
            "GIT_HTTP_EXPORT_ALL": "1",
            "REMOTE_USER": "ada",
            "REQUEST_METHOD": self.command,
            "PATH_INFO": path,
            "QUERY_STRING": query,
            "CONTENT_TYPE": self.headers["Content-Type"] or "",
        }
        head, _, content = subprocess.check_output(["git", "http-backend"], input=body, env=env).partition(
            b"\r\n\r\n"
        )
        self.send(200, content, dict(line.split(": ", 1) for line in head.decode().splitlines()))

    def send(self, status, body, headers=()):
        self.send_response(status)
        for name, value in {"Content-Length": len(body), **dict(headers)}.items():
            self.send_header(name, value)
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(body)

    def send_events(self, events):
        text = "".join(f"event: {each['type']}\ndata: {json.dumps(each)}\n\n" for each in events)
        self.send(200, text.encode(), {"Content-Type": "text/event-stream"})


@contextmanager
def keyed_machine(folder, handler=Api):
    """Yield a machine whose `api` is the server. The name `untrusted.test` has a certificate of no CA."""
    with ExitStack() as stack:
        names = dict.fromkeys((*_NAMES, "untrusted.test"), _ADDRESS)
        machine = stack.enter_context(new_machine(folder, names))

        contexts = {}
        for name in (*names, "private.test"):
            public, private = certificate(folder / name, name)
            contexts[name] = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            contexts[name].load_cert_chain(public, private)
            if name != "untrusted.test":
                with open(folder / "ca", "a") as bundle:
                    bundle.write(public.read_text())
        first = contexts[_NAMES[0]]
        first.sni_callback = lambda connection, name, _: setattr(connection, "context", contexts[name])

        outside = namespaces.path(f"{machine.netns}-out")
        calls = []
        for address in ((BARE, 443), (_ADDRESS, 8443), (_ADDRESS, 443)):
            server = run_inside(outside, lambda at=address: WebServer(at, handler))
            server.socket = first.wrap_socket(server.socket, server_side=True)
            server.calls = calls
            server.has_seen_close = threading.Event()
            server.repositories = folder / "repositories"
            stack.enter_context(serving(server))
        machine.api = server
        yield machine


def keyed_caller(machine, cwd, *, sudo=False):
    """Return a caller whose environment has nothing but the made-up keys, and what juneau needs."""
    machine.api.calls.clear()
    caller = Caller(machine, cwd, sudo=sudo)
    caller.env = {name: caller.env[name] for name in ("SUDO_UID", "PYTHONPATH") if name in caller.env} | {
        "PATH": "/usr/local/bin:/usr/bin:/bin",
        "SSL_CERT_FILE": str(machine.folder / "ca"),
        "API_KEY": KEY,
        "GH_TOKEN": GIT_KEY,
        **machine.env,
    }
    return caller


def new_repository(machine, name):
    path = machine.api.repositories / name
    subprocess.run(["git", "init", "-q", "--bare", "-b", "main", path], check=True)
    return path
