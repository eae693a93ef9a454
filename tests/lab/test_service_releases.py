"""Starts that fail or are slow in a real worker, and new versions that meet them."""

import sys
from contextlib import ExitStack

import pytest

from tests.lab.isolated_host import isolated_host
from tests.lab.labcli import TWO_VPCS, pod
from tests.lab.services_lab import no_query_lost
from tests.lab.worker_containers import Version
from tests.lab.workers_lab import worker
from tests.manifests.manifest_text import subnet, vpc
from tests.timing.waiting import wait_until

pytestmark = [pytest.mark.root, pytest.mark.slow]

SHOP = """
import asyncio, os, socket, subprocess, threading
from juneau.services import VpcService

class Shop(VpcService):
    offset = 5
    tcp_ports = udp_ports = (7000, 7)

    async def start(self):
        while self.vpc.name == "slow" and not os.path.exists(__file__ + ".go"):
            await asyncio.sleep(0.1)
        if self.vpc.name in {broken}:
            ours, database = socket.socketpair()
            subprocess.Popen("sleep 200; true", shell=True, stdout=ours)  # they too keep it open
            self.child = await asyncio.create_subprocess_exec("sleep", "200", stdout=ours)
            self.db = await asyncio.get_running_loop().create_connection(asyncio.Protocol, sock=ours)
            threading.Thread(target=print_at_eof, args=[database], daemon=True).start()
            raise KeyError("DATABASE_URL")

    async def handle_tcp(self, reader, writer):
        if writer.get_extra_info("sockname")[1] == 7:
            while data := await reader.read(999):
                writer.write(data)
            return
        threading.Thread(target=notify, args=[writer.get_extra_info("peername")[0]]).start()
        writer.write(b"{version}")

    def handle_udp(self, request, responder):
        return request.payload

def print_at_eof(database):
    database.recv(1)
    print("the database has seen EOF")

def notify(client):
    with socket.socket(type=socket.SOCK_DGRAM) as sock:
        sock.connect_ex((client, 9))  # it sends nothing
"""
ASK = "bash", "-c", "cat </dev/tcp/10.80.0.5/7000"
ECHO = "10.80.0.5:7"


def release(lab, version, broken=("green",)):
    (lab.folder / "code").mkdir(exist_ok=True)
    return lab.write(SHOP.format(version=version, broken=broken), "code/shop.py")


def test_a_failing_and_a_slow_vpc_and_then_two_releases(tmp_path):
    with isolated_host(tmp_path) as lab:
        manifests = lab.write(TWO_VPCS + pod("blue", "blue") + pod("green", "green"))
        up = lab.run("lab", "up", "--detach", "-f", manifests, "--service", f"{release(lab, 'one')}:Shop")
        assert "service shop does not answer: start shop in VPC green: KeyError" in up.stderr

        check_the_failing_vpc(lab)
        check_a_slow_vpc(lab)
        check_releases(lab)


def check_the_failing_vpc(lab):
    assert lab.ok_in_pod("blue", *ASK) == "one"
    assert "Connection refused" in lab.in_pod("green", *ASK).stderr
    wait_until(lambda: lab.log().count("the database has seen EOF") >= 2)
    wait_until(lambda: "not to that client in VPC blue: its socket belongs to no VPC" in lab.log())


def check_a_slow_vpc(lab):
    lab.ok("apply", "-f", lab.write(f"{vpc('slow')}---\n{subnet('slow', 'slow')}{pod('slow', 'slow')}"))
    lab.ok("wait", "pod", "slow")

    with lab.start_in_pod("slow", *ASK) as client:
        wait_until(lambda: "lladdr" in lab.ok_in_pod("slow", "ip", "neighbour", "show", "10.80.0.5"))
        assert client.poll() is None
        lab.write("", "code/shop.py.go")
        assert client.communicate(timeout=120) == ("one", "")


def check_releases(lab):
    def start(version, **options):
        source = release(lab, version, **options)
        within = "ip", "netns", "exec", lab.netns
        return Version(lab, version, f"--service={source}:Shop", within=within, may_raise=True)

    with ExitStack() as running, no_query_lost(lab, ECHO, name="blue"):
        with start("broken", broken=("green", "blue")) as new:
            cause = "start shop in VPC blue: KeyError: 'DATABASE_URL'"
            wait_until(lambda: f"does not take over: {cause}" in new.log())
            assert cause in worker(lab, "shop.py")["problem"]
            assert not new.is_ready()
            assert lab.ok_in_pod("blue", *ASK) == "one"

        # Green fails in both versions, which holds nothing back.
        running.enter_context(start("second")).wait_ready()
        assert lab.ok_in_pod("blue", *ASK) == "second"


MAIN = """
import asyncio

async def handle(reader, writer):
    writer.write(b"old")
    writer.close()

async def main():
    await asyncio.start_server(handle, port=7000)
"""
DEVELOPER = """
import pathlib, socket, sys, time
source, log = map(pathlib.Path, sys.argv[1:])
def ask():
    time.sleep(0.01)
    with socket.create_connection(("10.80.0.3", 7000), 100) as link:
        return link.recv(9).decode()
code = source.read_text()
source.write_text(code.replace("old", "broken") + "    raise KeyError('DATABASE_URL')")
while "'DATABASE_URL' (the previous version still serves)" not in log.read_text():
    assert ask() == "old"
source.write_text(code.replace("old", "new"))
while (answer := ask()) == "old":
    pass
print(answer)
"""


def test_a_reload_keeps_the_working_version_if_the_new_one_fails_after_opening_its_port(lab, tmp_path):
    source, log = lab.write(MAIN, "greeting.py"), tmp_path / "log"
    developer = f"{sys.executable} {lab.write(DEVELOPER, 'developer.py')} {source} {log}"
    with log.open("w") as errors:
        serving = lab.start("serve", f"{source}:main", "--reload", "--exec", developer, stderr=errors)
    assert serving.communicate(timeout=150)[0] == "new\n", log.read_text()
