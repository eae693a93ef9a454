"""`make demo`: the lab of examples/demo, or its two VPCs in this process where no lab can run."""

import asyncio
import os
import shutil
import socket
import sys
from http.client import HTTPConnection
from ipaddress import IPv4Address
from pathlib import Path

from juneau.model.cluster import Service
from juneau.node.process.doctor import missing_for_labs
from juneau.serve_local.node import LocalNode, Loop
from juneau.serve_local.relay import Relay, listen
from juneau.services import load_service
from juneau.services.built_in.dns import names
from juneau.services.built_in.dns.message import Type, build_query
from juneau.services.built_in.dns.service import DnsService
from juneau.services.built_in.dns.upstream_replies import records_of

EXAMPLES = Path(__file__).parents[1] / "examples"
DEMO = EXAMPLES / "demo"
HELLO = f"{EXAMPLES}/hello.py:Hello"
CLUSTER_IPS = {"blue": "10.96.0.11", "green": "10.96.0.12"}
NXDOMAIN = 3


def get(address):
    connection = HTTPConnection(*address, timeout=60)
    connection.request("GET", "/")
    return connection.getresponse().read().decode().strip()


def resolve(address, name):
    """Ask the DNS server at `address` for the IPv4 addresses of `name`. Return them as text,
    or "NXDOMAIN".
    """
    with socket.socket(type=socket.SOCK_DGRAM) as sock:
        sock.settimeout(60)
        sock.sendto(build_query(names.encode(name), Type.A), address)
        reply = sock.recv(512)
    if reply[3] & 0xF == NXDOMAIN:  # these four bits of the header are the response code
        return "NXDOMAIN"
    return " ".join(str(IPv4Address(record.data)) for record in records_of(reply, Type.A))


def expect(vpc, question, answer, expected):
    print(f"{vpc:5} > {question}\n      {answer}")
    if expected not in answer:
        sys.exit(f"demo: FAILED: expected {expected}")


def check(vpc, local):
    """Check that the Pod of `vpc` is greeted with that VPC's name, and resolves only that VPC's Service.

    `local` maps each address in the VPC to the address on this machine that is relayed to it.
    """
    hello = get(local["10.80.0.3:8080/tcp"])
    expect(vpc, "GET http://10.80.0.3:8080/", hello, f"hello 10.80.0.10, this is hello of {vpc} ")
    for owner, ip in CLUSTER_IPS.items():
        name = f"web-{owner}.default.svc.cluster.local"
        answer = resolve(local["10.80.0.2:53/udp"], name)
        expect(vpc, f"DNS at 10.80.0.2: {name}", answer, ip if owner == vpc else "NXDOMAIN")


async def without_a_lab():
    """Run the demo inside this process: start hello and DNS in two VPCs, and check the answers in each."""
    node = LocalNode([load_service(HELLO), DnsService(resolv_conf=os.devnull)])
    # Each VPC gets one Pod, and one Kubernetes Service for DNS to resolve.
    relays = {vpc: Relay(node.add_vpc(vpc, pod=vpc, consume=True)) for vpc in CLUSTER_IPS}
    for vpc, ip in CLUSTER_IPS.items():
        node.view.put(Service("default", f"web-{vpc}", vpc, IPv4Address(ip)))
    await node.start()

    # A relay passes what arrives at a port of this machine into the VPC, as if its Pod had sent it.
    for vpc, relay in relays.items():
        local = {}
        for target in node.addresses():
            sock = listen(target.proto, 0)
            relay.add(sock, target)
            local[str(target)] = sock.getsockname()
        await asyncio.to_thread(check, vpc, local)  # its sockets block, and this loop must answer them
        await relay.close()

    await node.close()
    print("demo: passed: the same addresses in two VPCs, and each Pod got the answers for its own VPC")


def main():
    """Run the demo in a lab (a local cluster of network namespaces) if possible, or else in this process."""
    missing_tools = [f"no {tool}" for tool in ("ip", "curl", "dig") if not shutil.which(tool)]
    missing = missing_for_labs() or ", ".join(missing_tools)
    if not missing:
        lab = ["lab", "run", "-f", DEMO, "--service", HELLO, "--", DEMO / "check.sh"]
        # This replaces the process, so it does not return.
        os.execv(sys.executable, [sys.executable, "-P", "-m", "juneau.cli.main", *lab])

    if os.environ.get("JUNEAU_REQUIRE_ALL") == "1":
        sys.exit(f"demo: JUNEAU_REQUIRE_ALL=1, but a lab cannot run here: {missing}")
    with asyncio.Runner(loop_factory=Loop) as runner:
        runner.run(without_a_lab())
    print(
        f"demo: left out BPF, network namespaces and the control plane, as a lab cannot run here: {missing}"
    )


if __name__ == "__main__":
    main()
