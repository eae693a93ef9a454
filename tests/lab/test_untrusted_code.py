"""Runs docs/untrusted-code.md. Each host and resolver that it names is a stand-in inside gateway_lab.py."""

import json
import os
import re
import ssl
import subprocess
import sys
import threading
import zipfile
from contextlib import ExitStack, contextmanager
from functools import partial
from http.server import SimpleHTTPRequestHandler
from pathlib import Path
from socketserver import ThreadingTCPServer

import pytest
from doc_blocks import ROOT, block
from gateway_lab import MANIFESTS, world_with
from self_signed import certificate
from waiting import wait_until

from bench.peers.nameserver import node_nameserver
from juneau.node.observe import client

pytestmark = pytest.mark.root

PAGE, JOB, BARE = "docs/untrusted-code.md", "sandbox/job", "9.9.9.9"
ALLOWED = ("pypi.org", "files.pythonhosted.org", "github.com")
HOSTS = {name: f"11.1.0.{n}" for n, name in enumerate((*ALLOWED, "example.com", "c2vjcmv0.example.com"), 1)}
WHEEL = "six-1.0-py3-none-any.whl"


def publish(root):
    """Write a package index with one wheel, and a repository for git's dumb HTTP protocol."""
    (root / "simple/six").mkdir(parents=True)
    link = f'<!DOCTYPE html><a href="https://files.pythonhosted.org/{WHEEL}">{WHEEL}</a>'
    (root / "simple/six/index.html").write_text(link)
    with zipfile.ZipFile(root / WHEEL, "w") as wheel:
        wheel.writestr("six-1.0.dist-info/METADATA", "Metadata-Version: 2.1\nName: six\nVersion: 1.0\n")
        wheel.writestr("six-1.0.dist-info/WHEEL", "Wheel-Version: 1.0\nTag: py3-none-any\n")
    script = """git init -q source; cd source; echo hello >README; git add README
        git -c user.name=a -c user.email=a@example.com commit -qm hello; git update-server-info
        mkdir ../octocat; mv .git ../octocat/Hello-World"""
    subprocess.run(["sh", "-ec", script], cwd=root, env={"PATH": os.environ["PATH"]}, check=True)


@contextmanager
def web_server(world, root, at, keys=None):
    handler = partial(SimpleHTTPRequestHandler, directory=root)
    with world.inside("servers", lambda: ThreadingTCPServer(at, handler)) as server:
        if keys:
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            context.load_cert_chain(*keys)
            server.socket = context.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever, args=(0.05,)).start()
        try:
            yield
        finally:
            server.shutdown()


@pytest.fixture
def world(tmp_path):
    root, keys = tmp_path / "www", {name: certificate(tmp_path / name, name) for name in HOSTS}
    publish(root)
    (tmp_path / "ca").write_text("".join(public.read_text() for public, _ in keys.values()))
    with (
        world_with(tmp_path, f"{MANIFESTS}---\n{block(PAGE, 'sandbox', 'yaml')}") as made,
        ExitStack() as stack,
    ):
        made.shell("servers", f"ip route add local 11.1.0.0/16 dev lo; ip addr add {BARE} dev eth0")
        logging = "--log-queries", f"--log-facility={tmp_path / 'queries'}"
        stack.enter_context(node_nameserver(made.lab.netns, tmp_path, HOSTS, *logging))
        stack.enter_context(node_nameserver(made.names["servers"], root, HOSTS))
        stack.enter_context(web_server(made, root, (BARE, 80)))
        for name, address in HOSTS.items():
            stack.enter_context(web_server(made, root, (address, 443), keys[name]))
        yield made


def run(world, pod, command):
    """Without the machine's settings for pip, git and proxies."""
    folder = world.lab.folder
    env = [f"PATH={Path(sys.executable).parent}:{os.environ['PATH']}", f"HOME={folder}"]
    env += ["PIP_CONFIG_FILE=/dev/null", "PIP_DISABLE_PIP_VERSION_CHECK=1", "GIT_CONFIG_NOSYSTEM=1"]
    env += [f"{name}={folder / 'ca'}" for name in ("PIP_CERT", "GIT_SSL_CAINFO", "CURL_CA_BUNDLE")]
    return world.lab.in_pod(pod, "env", "-i", *env, "sh", "-ec", command, cwd=folder)


def logged(world):
    """Return the job's flows as rows of the page's table."""
    *complete, _ = world.lab.state.node_log.read_text().split("\n")
    flows = (json.loads(line) for line in complete if line.startswith('{"type":"flow"'))
    fields = "verdict", "name", "destination", "port", "rule"
    rows = ([str(flow.get(field, "")) for field in fields] for flow in flows if flow.get("pod") == JOB)
    return {tuple("…" if cell == HOSTS.get(row[1]) else cell for cell in row) for row in rows}


def test_only_the_allowed_hosts_are_reached_and_each_attempt_is_logged(world, tmp_path):
    done = run(world, JOB, block(PAGE, "allowed", "sh"))
    assert done.returncode == 0, done.stdout + done.stderr
    assert (tmp_path / WHEEL).read_bytes() == (tmp_path / "www" / WHEEL).read_bytes()
    assert (tmp_path / "Hello-World/README").read_text() == "hello\n"
    searched = run(world, JOB, "LOCALDOMAIN='denied.example org' getent ahostsv4 pypi")
    assert searched.stdout.startswith(HOSTS["pypi.org"]), "glibc must go on after a denied search domain"

    denied = block(PAGE, "denied", "sh")
    assert all(run(world, JOB, line).returncode for line in denied.splitlines())
    rows = re.findall(r"^\| ((?:allowed|denied) .*)\|$", (ROOT / PAGE).read_text(), re.M)
    expected = {tuple(map(str.strip, row.split("|"))) for row in rows}
    assert len(expected) == 7
    wait_until(lambda: expected <= logged(world))
    assert {row[1] for row in logged(world) if row[0] == "allowed"} == set(ALLOWED)
    assert set(re.findall(r"query\[A+\] (\S+)", (tmp_path / "queries").read_text())) == set(ALLOWED)
    traced = client.get(world.lab.state.control, "trace", {"source": JOB, "target": "example.com:443"})
    assert "the DNS allowlist of Vpc sandbox does not have it" in traced["cause"]

    done = run(world, "green", re.sub(r"(time[ =])2", r"\g<1>30", denied))
    assert done.returncode == 0, f"through an open gateway, the same commands must work: {done.stderr}"
