"""Services in real workers, between a real Pod and real upstream servers.

The test kit runs a service on asyncio's loop with simulated sockets. A worker has uvloop, its sandbox, and
the kernel's sockets. Here a test plays the Pod and the upstream server, with sockets in their network
namespaces. No namespace has a route to this machine's network.
"""

import json
import shutil
import socket
import ssl
import subprocess
import sys
from contextlib import ExitStack, contextmanager

from juneau.control.api.conversion.storage_keys import annotation_of
from juneau.control.api.resources import ObjectMeta, Vpc
from juneau.lab.network import namespaces
from juneau.lab.pods.launch_plan import node_netns
from juneau.lab.state import find_pod
from juneau.node.networking.netns import run_inside
from tests.lab.isolated_host import isolated_host
from tests.manifests.manifest_text import namespace, subnet, vpc
from tests.programs import credential_proxy_package
from tests.stand_ins.self_signed import certificate

UPSTREAM = "11.2.0.2"
"""The address of upstream servers. It is not a private one, because the HTTP proxy refuses those."""
POD = "shop/client"
"""The only Pod. Its ServiceAccount is `default`, and its VPC is `shop`."""
STORAGE_KEY = "3f0c2a52-6f0e-4c55-9d0b-0a5f1f3f7c11"
"""That of the VPC, which is created as if from a backup. So rules can be written before the lab starts."""
HOST = "api.example.com"
KEY = "invented-key-0123456789"
CREDENTIAL_PROXY_SETTINGS = {
    "credential-proxy": {"enabled": True},
    "dns": {"aliases": {HOST: "credential-proxy"}},
}

_POD = """
apiVersion: v1
kind: Pod
metadata: {name: client, namespace: shop}
spec: {containers: [{name: main, image: none}]}
"""
_RULES = f"""
limits = {{calls_per_second = 10_000, burst = 10_000}}
host."{HOST}" = {{connect_to = "{UPSTREAM}:443", ca_file = "upstream-ca.crt"}}

[[rule]]
namespace = "shop"
service_account = "default"
vpc_storage_key = "{STORAGE_KEY}"
host = "{HOST}"
key_file = "key"
allow = ["GET /**", "POST /**"]
"""


class RealWorker:
    def __init__(self, lab, upstream_netns):
        self.lab = lab
        self._upstream_netns = namespaces.path(upstream_netns)
        self._pod_netns = namespaces.path(find_pod(lab.settings, POD).netns)

    def in_upstream(self, work):
        """Return `work()`. The sockets that it opens, such as a server's, are on the host `UPSTREAM`."""
        return run_inside(self._upstream_netns, work)

    def pod_socket(self, kind=socket.SOCK_STREAM):
        """Return a new socket of the Pod."""
        return run_inside(self._pod_netns, lambda: socket.socket(type=kind))

    def run_in_pod(self, *command, **options):
        """Run a program with the Pod's network, DNS and variables. Return its CompletedProcess."""
        return self.lab.in_pod(POD, *command, **options)

    def address_of(self, name):
        """Return the address that the Pod's DNS has for a name, such as `SERVICE.juneau` or an alias."""
        return self.lab.ok_in_pod(POD, "getent", "ahostsv4", name).split()[0]


@contextmanager
def real_worker(folder, *options, settings=None, env=None):
    """Start a lab with the `options` of `juneau lab up`, such as `--service=FILE:NAME`. Yield a RealWorker.

    `settings` are the VPC's `spec.virtualServices`, and `env` has further variables for the lab.
    """
    folder.chmod(0o755)
    spec = json.dumps({"virtualServices": settings or {}})
    record = json.dumps(annotation_of(Vpc(metadata=ObjectMeta(name="shop", uid=STORAGE_KEY))))
    restored = vpc(f"shop, annotations: {record}", spec)
    manifests = "\n---\n".join([restored, subnet("shop", "shop"), namespace("shop", "shop"), _POD])
    with ExitStack() as stack:
        lab = stack.enter_context(isolated_host(folder))
        lab.env = {name: value for name, value in lab.env.items() if not name.lower().endswith("_proxy")}
        lab.env |= env or {}

        outside = f"{lab.netns}-out"
        namespaces.create(outside)
        stack.callback(namespaces.remove, outside)
        lab.shell(f"""
            ip link add out up type veth peer name in netns {outside}
            ip address add 11.2.0.1/24 dev out
            ip -n {outside} address add {UPSTREAM}/24 dev in
            ip -n {outside} link set in up
        """)

        lab.up(manifests, *options)

        # The link above is for the built-in services. Workers would reach it through slirp4netns, which turns
        # a reset into an ordinary end. So they get a link of their own.
        node = node_netns(lab.settings.name)
        lab.shell(f"""
            ip -n {node} link add out up type veth peer name from-node netns {outside}
            ip -n {node} address add 11.3.0.1/24 dev out
            ip -n {outside} address add 11.3.0.2/24 dev from-node
            ip -n {outside} link set from-node up
            ip -n {node} route add {UPSTREAM} via 11.3.0.2
        """)
        yield RealWorker(lab, outside)


class CredentialProxyFiles:
    """The checkout's credential proxy, installed in `folder`, with a Secret that allows calls to `HOST`.

    Pass `options`, `env` and `CREDENTIAL_PROXY_SETTINGS` to `real_worker`.
    """

    def __init__(self, folder):
        site = folder / "site"
        credential_proxy_package.install(site)
        self.secret = folder / "secret"
        """The folder with `rules.toml`. The proxy follows changes."""
        self.ca = folder / "ca/ca.crt"
        """What clients of the proxy must trust."""
        self.options = (f"--service-secret=juneau-credential-proxy={self.secret}",)
        self.env = {"PYTHONPATH": str(site)}

        command = [sys.executable, site / "bin/juneau-credential-proxy", "certificates"]
        command += [f"--ca={self.ca.parent}", f"--secret={self.secret}", HOST]
        subprocess.run(command, check=True, capture_output=True, timeout=60)

        self.upstream_certificate, private = certificate(folder / "upstream", HOST)
        self.upstream_context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        """The TLS context for a server at port 443 of `UPSTREAM`."""
        self.upstream_context.load_cert_chain(self.upstream_certificate, private)
        shutil.copy(self.upstream_certificate, self.secret / "upstream-ca.crt")
        (self.secret / "key").write_text(KEY)
        (self.secret / "rules.toml").write_text(_RULES)
