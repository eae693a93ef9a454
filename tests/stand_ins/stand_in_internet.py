"""Stand-ins for servers and a resolver on the internet, in namespaces that have no route out."""

import os
import socket
import ssl
import subprocess
import threading
import zipfile
from contextlib import ExitStack, contextmanager
from functools import partial
from http.server import SimpleHTTPRequestHandler
from socketserver import BaseRequestHandler, ThreadingTCPServer, UDPServer

from bench.peers.nameserver import node_nameserver
from juneau.lab.network import namespaces
from juneau.node.networking.netns import run_inside
from tests.stand_ins.self_signed import certificate

BARE = "198.51.100.9"
ALLOWED = ("packages.example.com", "eu.git.example.com")
HOSTS = {name: f"11.1.0.{n}" for n, name in enumerate((*ALLOWED, "www.example.com"), 1)}
MORE = {"c2vjcmv0.example.com": HOSTS["www.example.com"], "private.test": BARE, "machine.test": "11.2.0.1"}
WHEEL = "six-1.0-py3-none-any.whl"
ECHO = 7


def publish(root):
    """Write a package index with one wheel, and a repository for git's dumb HTTP protocol."""
    (root / "simple/six").mkdir(parents=True)
    link = f'<!DOCTYPE html><a href="/{WHEEL}">{WHEEL}</a>'
    (root / "simple/six/index.html").write_text(link)
    with zipfile.ZipFile(root / WHEEL, "w") as wheel:
        wheel.writestr("six-1.0.dist-info/METADATA", "Metadata-Version: 2.1\nName: six\nVersion: 1.0\n")
        wheel.writestr("six-1.0.dist-info/WHEEL", "Wheel-Version: 1.0\nTag: py3-none-any\n")
    script = """git init -q source; cd source; echo hello >README; git add README
        git -c user.name=a -c user.email=a@example.com commit -qm hello; git update-server-info
        mv .git ../hello"""
    subprocess.run(["sh", "-ec", script], cwd=root, env={"PATH": os.environ["PATH"]}, check=True)


class Quiet(SimpleHTTPRequestHandler):
    def log_message(self, *args):
        pass

    def do_POST(self):
        """Answer with the request's header and body, and with a cookie."""
        body = self.headers.as_bytes() + self.rfile.read(int(self.headers["Content-Length"]))
        self.send_response(200)
        self.send_header("Set-Cookie", "b=2")
        self.send_header("Content-Length", len(body))
        self.end_headers()
        self.wfile.write(body)


class Echo(BaseRequestHandler):
    def handle(self):
        self.request[1].sendto(self.request[0], self.client_address)


class WebServer(ThreadingTCPServer):
    request_queue_size, daemon_threads = socket.SOMAXCONN, True


@contextmanager
def serving(server, keys=None):
    with server:
        if keys:
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            context.load_cert_chain(*keys)
            server.socket = context.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever, args=(0.05,)).start()
        try:
            yield
        finally:
            server.shutdown()


@contextmanager
def stand_ins(netns, folder, more_names=()):
    """Give the namespace a neighbour with the addresses of `HOSTS`: juneau refuses the machine's own."""
    folder.chmod(0o755)
    root, keys = folder / "www", {name: certificate(folder / name, name) for name in HOSTS}
    publish(root)
    (folder / "ca").write_text("".join(public.read_text() for public, _ in keys.values()))
    with ExitStack() as stack:
        namespaces.create(outside := f"{netns}-out")
        stack.callback(namespaces.remove, outside)
        script = f"""ip link add out type veth peer out netns {outside}
            ip addr add {MORE["machine.test"]}/24 dev out; ip link set out up
            ip route add 11.1.0.0/16 via 11.2.0.2; ip route add {BARE} via 11.2.0.2
            ip -n {outside} addr add 11.2.0.2/24 dev out; ip -n {outside} link set out up
            ip -n {outside} link set lo up; ip -n {outside} route add local 11.1.0.0/16 dev lo
            ip -n {outside} addr add {BARE} dev lo"""
        run_inside(namespaces.path(netns), lambda: subprocess.run(["sh", "-ec", script], check=True))
        logging = "--log-queries", f"--log-facility={folder / 'queries'}"
        stack.enter_context(node_nameserver(netns, folder, HOSTS | MORE | dict(more_names), *logging))

        def serve(place, kind, at, handler, keys=None):
            stack.enter_context(serving(run_inside(namespaces.path(place), lambda: kind(at, handler)), keys))

        files = partial(Quiet, directory=root)
        for port in (80, 8080):
            serve(outside, WebServer, ("", port), files)
            serve(netns, WebServer, ("", port), files)
        for name, address in HOSTS.items():
            serve(outside, WebServer, (address, 443), files, keys[name])
            serve(outside, UDPServer, (address, ECHO), Echo)
        yield
