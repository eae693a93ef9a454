"""Real clients in Pods and handlers on VIPs: isolation, large transfers, faulty handlers, spoofing, ICMP."""

from __future__ import annotations

import hashlib
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.lab.labcli import NO_DNS_CACHE, TWO_VPCS, LabCli, pod
from tests.node.observe.scraped_metrics import scrape
from tests.timing.waiting import wait_until, wait_until_gone

pytestmark = pytest.mark.root

HANDLERS = Path(__file__).with_name("handlers.py")
VIP = "10.80.0.3"
BULK, WHO, RAISING, NEVER_READS, NEVER_CLOSES, FLOODS = range(8000, 8006)
COLOUR = 9000
MIB = 1 << 20
SERVER = ["python3", "-m", "http.server", "--bind", "0.0.0.0", "80"]

MANIFESTS = (
    TWO_VPCS
    + "---\napiVersion: juneau.loutres.me/v1alpha1\nkind: Subnet\nmetadata: {name: blue2}\n"
    + "spec: {vpc: blue, cidr: 10.80.1.0/24}\n"
    + pod("blue", "blue", "10.80.0.10")
    + pod("mate", "blue", "10.80.0.11", SERVER)
    + pod("far", "blue2", "10.80.1.10", SERVER)
    + pod("green", "green", "10.80.0.10")
    + pod("alone", "green", "10.80.0.12", SERVER)
)


@pytest.fixture(scope="module")
def shared(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LabCli]:
    lab = LabCli(tmp_path_factory.mktemp("traffic"))
    services = [
        part for name in ("Handlers", "Blue", "Green") for part in ("--service", f"{HANDLERS}:{name}")
    ]
    status = lab.up(MANIFESTS, *services, NO_DNS_CACHE)
    assert not [row for row in status["services"] if row["error"]]
    yield lab
    lab.run("lab", "down")
    assert lab.leftovers() == []


def curl(shared: LabCli, where: str, url: str, *options: str, timeout_s: int = 60) -> str:
    done = shared.in_pod(where, "curl", "-sS", "--max-time", str(timeout_s), *options, url)
    assert done.returncode == 0, done.stderr + shared.log()
    return str(done.stdout)


def drops(shared: LabCli) -> dict[str, int]:
    found: dict[str, int] = shared.json("drops")["plane"]
    return found


def service_events(shared: LabCli, vpc: str) -> dict[str, int]:
    rows = shared.json("drops")["services"]
    found: dict[str, int] = next(r["events"] for r in rows if (r["service"], r["vpc"]) == ("handlers", vpc))
    return found


def test_a_handler_sees_the_tenant_of_each_client(shared: LabCli):
    for where in ("blue", "green"):
        assert curl(shared, where, f"http://{VIP}:{WHO}/").strip() == shared.tenant(where, where)
    assert curl(shared, "far", f"http://10.80.1.3:{WHO}/").strip() == shared.tenant("blue", "blue2")


def test_different_handlers_on_the_same_vip_and_port(shared: LabCli):
    assert curl(shared, "blue", f"http://{VIP}:{COLOUR}/") == "I am blue\n"
    assert curl(shared, "green", f"http://{VIP}:{COLOUR}/") == "I am green\n"


def test_ping_and_closed_ports(shared: LabCli):
    assert shared.in_pod("blue", "ping", "-c", "3", "-i", "0.2", "-W", "30", VIP).returncode == 0
    refused = shared.in_pod("blue", "curl", "-sS", "-m30", f"http://{VIP}:81/")
    assert refused.returncode == 7, refused.stderr
    probe = (
        "import socket; s = socket.socket(type=socket.SOCK_DGRAM); s.settimeout(30)\n"
        f"s.connect(('{VIP}', 81)); s.send(b'x')\n"
        "try: s.recv(1)\n"
        "except ConnectionRefusedError: print('unreachable')"
    )
    assert shared.in_pod("blue", "python3", "-c", probe).stdout == "unreachable\n"


def test_the_gateway_answers_pings_and_refuses_connections(shared: LabCli):
    assert shared.in_pod("blue", "ping", "-c", "2", "-i", "0.2", "-W", "30", "10.80.0.1").returncode == 0
    assert shared.in_pod("blue", "curl", "-sS", "--max-time", "30", "http://10.80.0.1/").returncode == 7


@pytest.mark.parametrize("where", ["10.80.0.11", "10.80.1.10"], ids=["same subnet", "other subnet"])
def test_pods_of_one_vpc_reach_each_other(shared: LabCli, where: str):
    assert shared.in_pod("blue", "ping", "-c", "2", "-i", "0.2", "-W", "30", where).returncode == 0
    wait_until(lambda: shared.in_pod("blue", "curl", f"http://{where}/").returncode != 7)  # the server starts
    assert "Directory listing" in curl(shared, "blue", f"http://{where}/")


@pytest.mark.parametrize(
    "where", ["10.80.0.12", "10.80.1.10"], ids=["address of blue's range", "other subnet"]
)
def test_pods_of_different_vpcs_do_not_reach_each_other(shared: LabCli, where: str):
    """10.80.0.12 exists only in green, 10.80.1.10 only in blue."""
    asking = "blue" if where == "10.80.0.12" else "green"
    assert shared.in_pod(asking, "ping", "-c", "2", "-i", "0.2", "-W", "1", where).returncode == 1
    assert shared.in_pod(asking, "curl", "-sS", "--max-time", "1", f"http://{where}/").returncode in (7, 28)


SPOOF = """
import socket, struct, sys
mac, ip = bytes.fromhex(sys.argv[1].replace(":", "")), socket.inet_aton(sys.argv[2])
gateway = bytes.fromhex(sys.argv[3].replace(":", ""))
def total(data):
    while data >> 16: data = (data & 0xffff) + (data >> 16)
    return data ^ 0xffff
def head(length):
    raw = struct.pack("!BBHHHBBH4s4s", 0x45, 0, length, 1, 0, 64, 17, 0, ip, socket.inet_aton("10.80.0.2"))
    return raw[:10] + struct.pack("!H", total(sum(struct.unpack("!10H", raw)))) + raw[12:]
query = bytes.fromhex("000101000001000000000000") + b"\\x01x\\x05local\\0\\0\\x01\\0\\x01"
udp = struct.pack("!HHHH", 5353, 53, 8 + len(query), 0) + query
raw = socket.socket(socket.AF_PACKET, socket.SOCK_RAW)
raw.bind(("eth0", 0))
for _ in range(5):
    raw.send(gateway + mac + b"\\x08\\x00" + head(20 + len(udp)) + udp)
"""


@pytest.mark.parametrize("spoofed", ["mac", "ip", "none"])
def test_a_pod_cannot_use_the_addresses_of_another(shared: LabCli, spoofed: str):
    rows = {row["name"]: row for row in shared.status()["pods"]}
    mac = rows["mate" if spoofed == "mac" else "blue"]["mac"]
    ip = rows["mate" if spoofed == "ip" else "blue"]["ip"]
    before = drops(shared)
    queries = stack_count(shared, "udp.received")
    sent = shared.in_pod("blue", "python3", "-c", SPOOF, mac, ip, "02:00:00:00:00:00")
    assert sent.returncode == 0, sent.stderr
    after = drops(shared)
    changed = {name: n - before.get(name, 0) for name, n in after.items() if n != before.get(name, 0)}
    if spoofed == "none":
        wait_until(lambda: stack_count(shared, "udp.received") == queries + 5)
    else:
        assert changed == {f"bpf.spoofed_{spoofed}": 5}
        assert stack_count(shared, "udp.received") == queries


BURST = """
import os, signal, socket, sys
s = socket.socket(type=socket.SOCK_DGRAM)
s.settimeout(30)
s.connect(("10.80.0.2", 53))
queries = [n.to_bytes(2, "big") + bytes.fromhex("01000001000000000000") + b"\\x03%03d" % n
           + b"\\x03svc\\x07cluster\\x05local\\0\\0\\x01\\0\\x01" for n in range(200)]
os.kill(int(sys.argv[1]), signal.SIGSTOP)  # so that the resolver finds several at once
try:
    for query in queries:
        s.send(query)
finally:
    os.kill(int(sys.argv[1]), signal.SIGCONT)
answers = [s.recv(9000) for _ in queries]
assert sorted(a[:2] for a in answers) == [q[:2] for q in queries], "each query has an answer"
assert all(a[12:].startswith(queries[int.from_bytes(a[:2], "big")][12:]) for a in answers), "for its query"
"""


def test_a_burst_of_queries_from_one_socket_is_answered_in_gso_packets(shared: LabCli):
    answers, packets = stack_count(shared, "udp.sent"), stack_count(shared, "ip.sent")
    done = shared.in_pod("blue", "python3", "-c", BURST, str(shared.status()["servicesPid"]))
    assert done.returncode == 0, done.stderr
    answers, packets = stack_count(shared, "udp.sent") - answers, stack_count(shared, "ip.sent") - packets
    assert answers == 200
    if kernel_release() >= (6, 2):
        assert packets < 200


def kernel_release() -> tuple[int, ...]:
    return tuple(map(int, os.uname().release.split(".")[:2]))


def stack_count(shared: LabCli, name: str) -> int:
    return int(shared.json("drops")["stacks"]["blue"].get(name, 0))


def start_client(shared: LabCli, where: str, port: int, *, read: bool = True) -> subprocess.Popen[str]:
    """Start a TCP client that stays connected until its stdin is closed. Returns once it is connected."""
    script = (
        f"import socket, sys; s = socket.create_connection(('{VIP}', {port}), 30)\n"
        "s.send(b'x'); print('up', flush=True)\n" + ("s.recv(1)\n" if read else "") + "sys.stdin.read()"
    )
    client = shared.start_in_pod(where, "python3", "-c", script, stdin=subprocess.PIPE)
    assert client.stdout is not None
    assert client.stdout.readline() == "up\n"
    return client


def test_faulty_handlers_do_not_disturb_others(shared: LabCli):
    """Other handlers answer while faulty ones run. Errors are counted, and logged with the tenant."""
    before = service_events(shared, "blue")
    faulty = [start_client(shared, "blue", port, read=False) for port in (NEVER_READS, NEVER_CLOSES, FLOODS)]
    try:
        for _ in range(3):
            assert shared.in_pod("blue", "curl", "-sS", "-m30", f"http://{VIP}:{RAISING}/").returncode != 0
        for where in ("blue", "green"):
            assert curl(shared, where, f"http://{VIP}:{WHO}/")
            size = curl(shared, where, f"http://{VIP}:{BULK}/4", "-o", "/dev/null", "-w", "%{size_download}")
            assert int(size) == 4 * MIB
        states = [(c["state"], c["local"]) for c in shared.json("conns") if c["vpc"] == "blue"]
        for port in (NEVER_READS, NEVER_CLOSES, FLOODS):
            assert ("ESTABLISHED", f"{VIP}:{port}") in states
    finally:
        for client in faulty:
            client.communicate(timeout=60)
    assert service_events(shared, "blue")["tcp.handler_errors"] - before.get("tcp.handler_errors", 0) == 3
    assert "vpc=blue subnet=blue client=10.80.0.10" in shared.log()
    assert "RuntimeError: on purpose" in shared.log()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("offload", "mib"),
    [("on", 50), ("off", 10), *(pytest.param(each, 200, marks=pytest.mark.soak) for each in ("on", "off"))],
)
def test_large_files_in_both_directions_and_both_vpcs_at_once(
    shared: LabCli, tmp_path: Path, offload: str, mib: int
):
    for where in ("blue", "green"):
        shared.ok(
            "lab", "exec", where, "--", "ethtool", "-K", "eth0", "tx", offload, "tso", offload, "gso", offload
        )
    data = os.urandom(MIB) * mib
    (tmp_path / "up").write_bytes(data)
    script = (
        f"curl -sS -m 100 -T {tmp_path}/up http://{VIP}:{BULK}/ && echo && "
        f"curl -sS -m 100 http://{VIP}:{BULK}/{mib} | sha256sum"
    )
    both = [shared.start_in_pod(where, "sh", "-c", script) for where in ("blue", "green")]
    down = hashlib.sha256(bytes(range(256)) * 4096 * mib).hexdigest()
    for process in both:
        out, err = process.communicate(timeout=110)
        assert out.split() == [hashlib.sha256(data).hexdigest(), down, "-"], err + shared.log()


def test_all_connections_have_ended(shared: LabCli):
    """Except those whose handlers still sleep: only the idle limit ends them."""
    asleep = tuple(f":{port}" for port in (NEVER_READS, NEVER_CLOSES))

    def is_open(row: dict) -> bool:
        return row["state"] != "TIME_WAIT" and not row["local"].endswith(asleep)

    wait_until_gone(lambda: [*filter(is_open, shared.json("conns"))])


def test_metrics_have_labels_for_tenants_and_reasons(shared: LabCli):
    text = scrape(shared)
    labels = 'vpc="blue",subnet="blue",service="handlers",event="tcp.served"'
    assert f"juneau_service_events_total{{{labels}}}" in text
    assert 'juneau_plane_events_total{reason="bpf.spoofed_ip"}' in text
    assert 'juneau_stack_events_total{vpc="blue",event="ip.received"}' in text


SERVED = """
import asyncio
async def handle(reader, writer):
    await reader.readuntil(b"\\r\\n\\r\\n")
    writer.write(b"HTTP/1.1 200 OK\\r\\nConnection: close\\r\\n\\r\\nfrom elsewhere\\n")
def datagram(request, responder):
    responder.write_response(request.payload[::-1])
"""


def test_serve_a_file_outside_the_repository(lab: LabCli):
    path = lab.write(SERVED, "elsewhere.py")
    lab.env.pop("JUNEAU_LAB")
    command = ["serve", f"{path}:handle", "--tcp", "8080", "--name", lab.settings.name, "--exec"]
    done = lab.run(*command, "curl -sS http://10.80.0.3:8080/; exit 9")
    assert (done.returncode, done.stdout) == (9, "from elsewhere\n"), done.stderr
    assert lab.leftovers() == []


def test_serve_udp_at_another_offset(lab: LabCli):
    path = lab.write(SERVED, "elsewhere.py")
    ask = (
        "import socket; s = socket.socket(type=socket.SOCK_DGRAM); s.settimeout(30); "
        "s.connect(('10.80.0.7', 99)); s.send(b'abc'); print(s.recv(9).decode())"
    )
    done = lab.run(
        "serve", f"{path}:datagram", "--udp", "99", "--vip-offset", "7", "--name", lab.settings.name,
        "--exec", f'{sys.executable} -c "{ask}"',
    )  # fmt: skip
    assert (done.returncode, done.stdout) == (0, "cba\n"), done.stderr
