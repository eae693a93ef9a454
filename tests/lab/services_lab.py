"""A lab with DNS, NTP, the proxy and a third-party service, and clients that notice any interruption.

Its host's only route leads to the test's web server. The upstream DNS server is on the host's loopback.
"""

from __future__ import annotations

import json
import subprocess
import sys
import zlib
from contextlib import ExitStack, contextmanager
from pathlib import Path

from juneau.lab.network import namespaces
from tests.lab import proxy_peers
from tests.lab.isolated_host import isolated_host
from tests.lab.labcli import pod
from tests.manifests.manifest_text import subnet, vpc

HERE = Path(__file__).parent
DNS, ECHO, WEB = "10.80.0.2:53", "10.80.0.21:7200", "93.184.216.34"
_MEGABYTES = 24
"""More than all buffers on the way."""
_SERVICES = {
    "dns": {"upstreams": ["127.0.0.1:5301"]},
    "ntp": {"enabled": True},
    "proxy": {"enabled": True, "allow": ["*"], "idleSeconds": 600},  # downloads idle through a handover
}
_UPSTREAM = """
import asyncio
class Slow(asyncio.DatagramProtocol):
    def connection_made(self, transport):
        self.send = transport.sendto
    def datagram_received(self, query, client):  # late, so that some queries are always in flight
        loop.call_later(0.01, self.send, query[:2] + b"\\x81\\x83" + query[4:], client)
loop = asyncio.new_event_loop()
loop.run_until_complete(loop.create_datagram_endpoint(Slow, ("127.0.0.1", 5301)))
print("ready", flush=True)
loop.run_forever()
"""
_DOWNLOAD = f"""
import socket, sys, urllib.request, zlib
echo = socket.create_connection(("10.80.0.21", 7200), 60)
response = urllib.request.urlopen("http://{WEB}/?mb={_MEGABYTES}", timeout=60)
crc = zlib.crc32(response.read(1000))
print("started", flush=True)
sys.stdin.readline()
echo.send(b"x")
assert echo.recv(1) == b"x"
print(zlib.crc32(response.read(), crc))
"""


@contextmanager
def services_lab(folder, *arguments):
    with isolated_host(folder) as lab, ExitStack() as stack:
        namespaces.create(web := f"{lab.netns}-web")
        stack.callback(namespaces.remove, web)
        lab.shell(f"""
            ip link add out up type veth peer name in netns {web}
            ip address add 93.184.216.1/24 dev out
            ip -n {web} address add {WEB}/24 dev in
            ip -n {web} link set in up
            openssl req -x509 -newkey ed25519 -noenc -subj /CN=example.com -keyout - > {folder}/web.pem
        """)
        for netns, *program in (
            (web, proxy_peers.__file__, "serve", f"{folder}/web.pem"),
            (lab.netns, "-c", _UPSTREAM),
        ):
            command = "ip", "netns", "exec", netns, "timeout", "1800", sys.executable, *program
            server = stack.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE))
            stack.callback(server.terminate)
            assert server.stdout.readline() == b"ready\n"
        manifests = (
            vpc(
                "blue",
                json.dumps(
                    {
                        "service": {"consume": True},
                        "virtualServices": _SERVICES,
                        "flowLog": "DenialsAndEgress",
                    }
                ),
            )
            + "---\n"
            + subnet("blue", "blue")
        )
        lab.up(
            manifests + pod("a", "blue"), "--service", f"{HERE}/well_behaved_service.py:Neighbour", *arguments
        )
        yield lab


@contextmanager
def _client(lab, *arguments, name="a"):
    with lab.start_in_pod(name, sys.executable, "-I", *arguments, stdin=subprocess.PIPE) as client:
        try:
            assert client.stdout.readline() == "started\n", client.stderr.read()
            yield client
        finally:
            client.kill()


@contextmanager
def no_query_lost(lab, *servers, rate=100, name="a", domain="example.com"):
    """Yields a dictionary, which has the figures of steady_queries.py afterwards."""
    program = str(HERE.parent / "programs/steady_queries.py")
    with _client(lab, program, str(rate), domain, *servers, name=name) as client:
        yield (found := {})
        found |= json.loads(client.communicate("\n", timeout=150)[0])
    assert found["errors"] == [], found


@contextmanager
def no_connection_lost(lab):
    """A download through the proxy, and a connection to the third-party service, are idle meanwhile."""
    with _client(lab, "-c", _DOWNLOAD) as client:
        yield
        output, errors = client.communicate("\n", timeout=150)
    assert output == f"{zlib.crc32(b''.join(proxy_peers.megabytes(_MEGABYTES)))}\n", errors


def check_new_pod(lab, name):
    """Its first queries are answered."""
    lab.ok("apply", "-f", lab.write(pod(name, "blue"), "pod.yaml"))
    lab.ok("wait", "pod", name)
    with no_query_lost(lab, DNS, ECHO, name=name):
        pass
