"""A Pod's files in /etc, on a machine with systemd-resolved and libnss-resolve.

The daemon is only unpacked. It runs in a mount namespace of the test, without a network.
"""

import shutil
import subprocess
from pathlib import Path

import pytest

from juneau.linux import mounts, namespaces
from juneau.node.networking.netns import in_new_thread
from tests.lab.labcli import TWO_VPCS, LabCli
from tests.timing.waiting import wait_until

pytestmark = [pytest.mark.root, pytest.mark.slow]

PACKAGES = (
    "systemd-resolved",
    "libnss-resolve",
    "libsystemd-shared",
    "libip4tc2",
    "libkmod2",
    "libapparmor1",
)
ONLY_IN_RESOLVED = "x.localhost"
MANIFESTS = f"""{TWO_VPCS}
---
apiVersion: v1
kind: Pod
metadata:
  name: client
  annotations: {{juneau.loutres.me/subnet: blue, juneau.loutres.me/address: 10.80.0.10}}
spec:
  subdomain: all
  hostAliases: [{{ip: 192.0.2.7, hostnames: [old.example]}}]
  containers: [{{name: main, image: none}}]
---
apiVersion: v1
kind: Service
metadata: {{name: db, annotations: {{juneau.loutres.me/vpc: blue}}}}
spec: {{clusterIP: 10.96.0.77, ports: [{{port: 80}}]}}
"""
IN_POD = """
echo entered; read replaced
for name in db old.example client; do getent ahostsv4 $name | head -n 1; done
cat /etc/hostname; ls /run/systemd/resolve
"""


@pytest.fixture
def unpacked(tmp_path: Path, require) -> Path:
    require("" if shutil.which("apt-get") else "no apt-get")
    done = subprocess.run(["apt-get", "download", *PACKAGES], cwd=tmp_path, capture_output=True, text=True)
    require(done.stderr if done.returncode else "")
    for package in tmp_path.glob("*.deb"):
        subprocess.run(["dpkg-deb", "-x", package, tmp_path / "root"], check=True)
    return tmp_path / "root"


def become_a_desktop() -> None:
    files = {
        "nsswitch.conf": "passwd: files\nhosts: files resolve [!UNAVAIL=return] dns\n",
        "passwd": "root:x:0:0::/:\nsystemd-resolve:x:991:991::/:\n",
        "resolv.conf": "nameserver 127.0.0.53\n",
    }
    namespaces.unshare(namespaces.CLONE_NEWNS)
    mounts.keep_mounts_here()
    mounts.shadow("/run", ["systemd", "dbus"], is_file=False)
    mounts.shadow("/etc", list(files), is_file=True)
    for name, text in files.items():
        Path("/etc", name).write_text(text)


def test_a_pod_resolves_as_on_a_cluster(lab: LabCli, unpacked: Path):
    lab.up(MANIFESTS)
    env = lab.env | {"LD_LIBRARY_PATH": ":".join({str(each.parent) for each in unpacked.rglob("*.so*")})}
    daemon = next(unpacked.rglob("lib/systemd/systemd-resolved"))

    def is_answering(process) -> bool:
        assert process.poll() is None
        command = ["unshare", "--net", "getent", "hosts", ONLY_IN_RESOLVED]
        return not subprocess.run(command, env=env).returncode

    def on_the_desktop() -> str:
        become_a_desktop()
        with subprocess.Popen(["unshare", "--net", daemon], env=env) as resolved:
            try:
                wait_until(lambda: is_answering(resolved))
                shell = lab.start(
                    "lab", "exec", "client", "--", "sh", "-c", IN_POD, env=env, stdin=subprocess.PIPE
                )
                assert shell.stdout.readline() == "entered\n"
                Path("/etc/new").touch()
                Path("/etc/new").replace("/etc/resolv.conf")
                return "".join(shell.communicate("\n", timeout=200))
            finally:
                resolved.kill()

    assert [line.split() for line in in_new_thread(on_the_desktop).splitlines()] == [
        ["10.96.0.77", "STREAM", "db.default.svc.cluster.local"],
        ["192.0.2.7", "STREAM", "old.example"],
        ["10.80.0.10", "STREAM", "client.all.default.svc.cluster.local"],
        ["client"],
    ]
