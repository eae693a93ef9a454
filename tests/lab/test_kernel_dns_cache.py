"""Real resolvers and the kernel's DNS cache, in two VPCs with equal addresses and names."""

import os
import signal
import socket
import subprocess
from contextlib import contextmanager
from pathlib import Path

import pytest

from juneau.lab.state import find
from juneau.packetplane.bpf import abi
from tests.lab import faulty_dns_upstream
from tests.lab.capture_process import finish, packets, start
from tests.lab.dns_lab import NAME, compiled, dig, is_cached, passed
from tests.lab.labcli import LabCli, pod, read_if_there
from tests.manifests.manifest_text import subnet, vpc
from tests.node.observe.scraped_metrics import scrape, total
from tests.timing.waiting import wait_until

pytestmark = pytest.mark.root

ADDRESSES = {"blue": "10.80.0.21", "green": "10.80.0.22"}
NO_EGRESS = """
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: closed}
spec: {podSelector: {}, policyTypes: [Egress]}
"""


def record(zone, address):
    return f"""
apiVersion: juneau.loutres.me/v1alpha1
kind: DNSRecord
metadata: {{name: {zone}}}
spec: {{zone: {zone}, name: db, sources: [{{ip: {address}}}]}}
"""


def tenant(name, upstreams="[]"):
    zone = f"""
apiVersion: juneau.loutres.me/v1alpha1
kind: DNSZone
metadata: {{name: {name}}}
spec: {{vpc: {name}, domain: corp.internal}}
"""
    settings = f"{{virtualServices: {{dns: {{upstreams: {upstreams}}}}}}}"
    objects = vpc(name, settings), subnet(name, name), zone, record(name, ADDRESSES[name])
    return "\n---\n".join(objects) + pod(name, name, "10.80.0.10")


@pytest.fixture(scope="module")
def shared(tmp_path_factory):
    lab = LabCli(tmp_path_factory.mktemp("cache"))
    with faulty_dns_upstream.running() as port:
        lab.up("---\n".join(tenant(name, f"['127.0.0.1:{port}']") for name in ADDRESSES))
        yield lab
        lab.run("lab", "down")
    assert lab.leftovers() == []


def cache(lab):
    wait_until(lambda: is_cached(lab, lambda: dig(lab, seconds=1)) and dig(lab, seconds=1))


@contextmanager
def without_daemon(lab, number):
    """End the node daemon and its services with this signal. The lab is stopped, and starts no other."""
    daemon, supervisor = lab.status()["nodePid"], find(lab.settings).pid
    os.kill(supervisor, signal.SIGSTOP)
    try:
        os.killpg(daemon, number)
        wait_until(lambda: "zombie" in read_if_there(Path(f"/proc/{daemon}/status")))
        yield
    finally:
        os.kill(supervisor, signal.SIGCONT)
    for where in ADDRESSES:
        wait_until(lambda: lab.in_pod(where, "dig", "+tries=1", "+time=1", NAME).returncode == 0)  # noqa: B023


@pytest.mark.slow
def test_each_resolver_gets_the_answers_of_its_own_vpc_from_bpf(shared, tmp_path):
    clients = {name: each for name, each in compiled(tmp_path).items() if name in ("glibc", "musl", "go")}
    assert clients

    def ask():
        for command in clients.values():
            for where, address in ADDRESSES.items():
                assert shared.in_pod(where, *command, NAME).stdout.split() == [address]
                assert shared.in_pod(where, *command, "none.corp.internal.").stdout.split() == ["unknown"]

    wait_until(lambda: is_cached(shared, ask))


@pytest.mark.parametrize("sender", ["on", "off"])
def test_the_kernel_accepts_the_checksum_with_and_without_offload(shared, sender):
    """Without offload on the host's side, the kernel completes the checksum, and the Pod verifies it."""
    index = shared.ok_in_pod("green", "ip", "-o", "link", "show", "eth0").split("@if")[1].split(":")[0]
    subprocess.run(["ethtool", "-K", socket.if_indextoname(int(index)), "tx", "off"], check=True)
    shared.ok_in_pod("green", "ethtool", "-K", "eth0", "tx", sender, "rx", "off")

    def ask():
        assert dig(shared, where="green") == ADDRESSES["green"]

    wait_until(lambda: is_cached(shared, ask))


def test_hits_are_in_the_metrics(shared):
    cache(shared)
    before = scrape(shared)
    assert is_cached(shared, lambda: [dig(shared) for _ in range(3)])
    after = scrape(shared)
    for name in ("dns_requests_total", "dns_responses_total", "service_requests_total"):
        assert total(after, name, vpc="blue") - total(before, name, vpc="blue") == 3


def test_a_flush_empties_it(shared):
    cache(shared)
    shared.ok("dns", "cache", "--flush")
    assert not is_cached(shared, lambda: dig(shared))


def test_a_capture_bypasses_it(shared, tmp_path):
    cache(shared)
    capture = start(shared, file := tmp_path / "capture.pcapng")
    assert dig(shared) == ADDRESSES["blue"]
    finish(capture)
    assert len(packets(file)) == 2
    cache(shared)


def test_network_policy_comes_first(shared):
    cache(shared)
    shared.ok("apply", "-f", policy := shared.write(NO_EGRESS, "policy.yaml"))
    wait_until(lambda: dig(shared, seconds=1) is None and passed(shared, abi.PlaneCounter.DROP_POLICY_EGRESS))
    shared.ok("delete", "-f", policy)
    for where in ADDRESSES:
        wait_until(lambda: dig(shared, where=where, seconds=1))  # noqa: B023


@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGTERM])
def test_known_names_resolve_while_no_daemon_runs(shared, number):
    def look_up(where, name):
        return shared.in_pod(where, "getent", "ahosts", name).stdout.partition(" ")[0]

    expected = {(where, NAME): address for where, address in ADDRESSES.items()}
    expected["blue", "www.example"] = faulty_dns_upstream.GOOD
    wait_until(lambda: is_cached(shared, lambda: [look_up(*each) for each in expected]))
    cache(shared)
    with without_daemon(shared, number):
        before = passed(shared, abi.PlaneCounter.PASS_DNS_STALE)
        wait_until(lambda: dig(shared) and passed(shared, abi.PlaneCounter.PASS_DNS_STALE) > before)
        shared.ok_in_pod("blue", "ip", "neighbour", "flush", "all")
        assert {each: look_up(*each) for each in expected} == expected
        assert dig(shared, "new.corp.internal", seconds=1) is None
    assert not is_cached(shared, lambda: dig(shared)), "the next daemon trusts no reply of the last one"


def test_a_flag_turns_it_off(lab):
    lab.ok("lab", "up", "--detach", "-f", lab.write(tenant("blue")), "--no-kernel-dns-cache")
    assert [dig(lab) for _ in range(5)] == [ADDRESSES["blue"]] * 5
    assert passed(lab, abi.PlaneCounter.PASS_TO_SERVICE) == 5
