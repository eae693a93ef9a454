"""A lab's Pods have no egress without `--uplink`. The machine is a namespace without a default route."""

import asyncio
import os
import signal
import socket
from contextlib import ExitStack
from pathlib import Path

import pytest

from juneau.control import manifest_reader
from juneau.lab.lab import Lab
from juneau.lab.network import namespaces, slirp_egress
from juneau.lab.settings import LabSettings
from juneau.lab.state import LabError, find_pod
from juneau.node.networking.netns import run_inside
from tests.lab.gateway_lab import MANIFESTS, PUBLIC, WAIT_TIMEOUT_S
from tests.lab.isolated_host import isolated_host
from tests.lab.labcli import pod, read_if_there
from tests.manifests.manifest_text import ours
from tests.stand_ins.refusing_nft import refuse
from tests.timing.waiting import until, wait_until


@pytest.mark.parametrize("is_open", [False, True])
def test_a_gateway_without_an_uplink_gets_a_warning(is_open):
    lab = Lab(LabSettings(uplink=is_open), manifest_reader.parse(MANIFESTS))
    assert sum("--uplink" in line for line in lab.warnings) == (0 if is_open else 2)


def test_a_missing_or_failing_program_is_named(tmp_path, monkeypatch):
    monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(LabError, match="apt install slirp4netns"):
        slirp_egress.Uplink().connect(tmp_path)
    (tmp_path / "slirp4netns").write_text("#!/bin/sh\necho no tun >&2\n")
    (tmp_path / "slirp4netns").chmod(0o755)
    failing = slirp_egress.Uplink()
    with pytest.raises(LabError, match="slirp4netns: no tun"):
        failing.connect(tmp_path)
    failing.close()


@pytest.mark.root
def test_pods_reach_what_the_machine_reaches_and_the_machine_stays_as_it_is(tmp_path):
    look = "nft list ruleset; ip route; sysctl net.ipv4.ip_forward"
    with isolated_host(tmp_path) as lab:
        lab.shell(f"ip addr add {PUBLIC} dev lo")
        before = lab.shell(look)
        pid = lab.up(MANIFESTS, "--uplink")["pid"]
        os.kill(int(slirp_of(pid).name), signal.SIGKILL)
        wait_until(lambda: "slirp4netns exited with -9" in lab.log() and lab.status()["phase"] == "ready")
        blue = namespaces.path(find_pod(lab.settings, "blue").netns)
        with (
            lab.inside(lambda: socket.create_server((PUBLIC, 80))) as listener,
            run_inside(blue, lambda: socket.create_connection((PUBLIC, 80), WAIT_TIMEOUT_S)) as caller,
            listener.accept()[0] as called,
        ):
            called.sendall(b"outside")
            assert caller.recv(7) == b"outside"
        assert lab.without_its_guard(lab.shell(look)) == before
        helper = slirp_of(pid)
    assert not helper.exists()


WITH_OUTSIDE_SERVERS = f"""{{virtualServices: {{
  dns: {{upstreams: ["{PUBLIC}"]}},
  ntp: {{enabled: true, upstreams: ["{PUBLIC}"]}},
  proxy: {{enabled: true, allow: ["{PUBLIC}"]}},
  syslog: {{enabled: true, sink: "udp://{PUBLIC}"}}}}}}"""
USE_BUILT_IN_SERVICES = rf"""
import socket
udp = socket.socket(type=socket.SOCK_DGRAM)
udp.sendto(b"id\1\0\0\1\0\0\0\0\0\0\7outside\7example\0\0\1\0\1", ("10.80.0.2", 53))
udp.sendto(b"\x23" + bytes(47), ("10.80.0.3", 123))
udp.sendto(b"<14>from the Pod", ("10.80.0.3", 514))
with socket.create_connection(("10.80.0.3", 3128)) as proxy:
    proxy.sendall(b"CONNECT {PUBLIC}:80 HTTP/1.1\r\nHost: {PUBLIC}:80\r\n\r\n")
    print(proxy.recv(12).decode())
"""


@pytest.mark.root
@pytest.mark.slow
def test_built_in_services_reach_the_outside_without_an_uplink(tmp_path):
    manifests = ours("Vpc", "blue", WITH_OUTSIDE_SERVERS) + "---\n"
    manifests += ours("Subnet", "blue", "{vpc: blue, cidr: 10.80.0.0/24}") + pod("blue", "blue")

    with isolated_host(tmp_path) as lab, ExitStack() as cleanup:
        # The servers need a namespace of their own, because the proxy refuses the machine's addresses.
        outside = f"outside-{lab.settings.name}"
        namespaces.create(outside)
        cleanup.callback(namespaces.remove, outside)
        lab.shell(f"""
            ip link add out0 up type veth peer name eth0 netns {outside}
            ip addr add 11.0.0.1/24 dev out0
            ip -n {outside} addr add {PUBLIC}/24 dev eth0
            ip -n {outside} link set eth0 up
        """)

        def open_outside(make_socket):
            return cleanup.enter_context(run_inside(namespaces.path(outside), make_socket))

        open_outside(lambda: socket.create_server((PUBLIC, 80)))
        udp = {}
        for service, port in {"dns": 53, "ntp": 123, "syslog": 514}.items():
            udp[service] = open_outside(lambda: socket.socket(type=socket.SOCK_DGRAM))
            udp[service].bind((PUBLIC, port))
            udp[service].settimeout(WAIT_TIMEOUT_S)
        lab.up(manifests)

        assert lab.ok_in_pod("blue", "python3", "-E", "-c", USE_BUILT_IN_SERVICES) == "HTTP/1.1 200\n"
        assert b"\7outside\7example" in udp["dns"].recv(512).lower()
        assert udp["ntp"].recv(512)[0] & 7 == 3  # the mode of a client (RFC 5905, 7.3)
        assert b"from the Pod" in udp["syslog"].recv(512)


def slirp_of(pid):
    children = (
        path.parent
        for path in Path("/proc").glob("[0-9]*/status")
        if f"PPid:\t{pid}\n" in read_if_there(path)
    )
    [found] = [path for path in children if read_if_there(path / "comm") == "slirp4netns\n"]
    return found


async def test_a_program_that_does_not_start_again_is_named(tmp_path, monkeypatch):
    monkeypatch.setenv("PATH", str(tmp_path))
    program, uplink = tmp_path / "slirp4netns", slirp_egress.Uplink()
    program.write_text("#!/bin/sh\nfor a; do case $a in --ready-fd=*) echo 1 >/dev/fd/${a#*=};; esac; done\n")
    program.chmod(0o755)
    uplink.connect(tmp_path)
    program.unlink()
    keeping = asyncio.create_task(uplink.keep_connected(tmp_path))
    await until(lambda: "slirp4netns not found" in uplink.problem)
    keeping.cancel()
    uplink.close()


@pytest.mark.root
@pytest.mark.slow
def test_a_lab_without_the_gateways_firewall_does_not_start(tmp_path, monkeypatch):
    refuse(monkeypatch, tmp_path, "gateway_never")
    with isolated_host(tmp_path) as lab:
        done = lab.run("lab", "up", "--detach", "-f", lab.write(MANIFESTS))
    assert done.returncode == 1
    assert "write the nftables table ip juneau" in done.stderr
