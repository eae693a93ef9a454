"""What a container runtime does for the network of one Pod."""

import json
import os
import secrets
import socket
import subprocess
import time
from contextlib import suppress
from itertools import cycle
from pathlib import Path

from tests.histories.model.addresses import NODE_POD_CIDRS, SITE

_RETRY_S = 0.5
_HOST_NUMBERS = cycle(range(2, 255))


class Sandbox:
    def __init__(self, cluster, sockets, pod, uid, pinned_address):
        self.pod = pod
        self.pinned_address = pinned_address
        self.last_answer = None
        self._cluster = cluster
        self._sockets = sockets
        self._uid = uid
        self._container = None
        self._pending_add = None
        self._retry_at = 0

    def try_to_connect(self):
        """Return the Pod's address once it has a network. It does not wait for the daemon."""
        if self._pending_add:
            return self._read_answer()
        if time.monotonic() < self._retry_at:
            return None

        # After a failure, a runtime starts again with a new sandbox.
        self.remove(waits=False)
        self._container = secrets.token_hex(16)
        self._sockets.add_place(self.pod.life)
        if self.pod.is_ordinary:
            return self._plug_into_bridge()
        self._retry_at = time.monotonic() + _RETRY_S
        self._pending_add = self._request("ADD", self._sockets.netns[self.pod.life])
        return None

    def remove(self, *, waits):
        if self._container is None:
            return
        if self._pending_add:
            self._pending_add.close()
            waits = False

        self._sockets.close_sockets_of(self.pod.life)
        if not self.pod.is_ordinary and (request := self._request("DEL")):
            with request, suppress(OSError):
                request.settimeout(10 if waits else 0)
                request.recv(65_536)
        self._sockets.remove_place(self.pod.life)

    def _request(self, command, *fds):
        """Send what juneau's CNI plugin sends. Return the socket, or None if no daemon listens."""
        namespace, name = self.pod.name.split("/")
        request = {
            "cniVersion": "1.0.0",
            "CNI_COMMAND": command,
            "CNI_CONTAINERID": self._container,
            "CNI_IFNAME": "eth0",
            "CNI_ARGS": f"K8S_POD_NAMESPACE={namespace};K8S_POD_NAME={name};K8S_POD_UID={self._uid}",
        }
        sock = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET | socket.SOCK_NONBLOCK)
        try:
            sock.connect(str(self._cluster.cni_socket(self.pod.node)))
            socket.send_fds(sock, [json.dumps(request).encode()], fds)
        except OSError:
            sock.close()
            return None
        return sock

    def _read_answer(self):
        try:
            self.last_answer = json.loads(self._pending_add.recv(65_536) or "{}")
        except BlockingIOError:
            return None
        except ConnectionError:
            self.last_answer = {}
        self._pending_add.close()
        self._pending_add = None
        if "ips" not in self.last_answer:
            return None

        # While ARP fails, Linux would keep packets for 3 s, and send them into a later configuration.
        with self._sockets.inside(self.pod.life):
            Path("/proc/sys/net/ipv4/neigh/eth0/retrans_time_ms").write_text("30")

        # Answer for the site. The Pod's own packets to that range still leave it.
        self._run_ip(self.pod.life, f"route add local {SITE} dev eth0 table 7", "rule add iif eth0 lookup 7")
        return self.last_answer["ips"][0]["address"].partition("/")[0]

    def _plug_into_bridge(self):
        prefix = NODE_POD_CIDRS[self.pod.node].removesuffix(".0/24")
        number = next(_HOST_NUMBERS)
        netns = f"/proc/{os.getpid()}/fd/{self._sockets.netns[self.pod.life]}"
        self._run_ip(self.pod.node, f"link add pod{number} up master cni0 type veth peer eth0 netns {netns}")
        self._run_ip(
            self.pod.life,
            f"address add {prefix}.{number}/24 dev eth0",
            "link set eth0 up",
            f"route add default via {prefix}.1",
        )
        return f"{prefix}.{number}"

    def _run_ip(self, place, *commands):
        with self._sockets.inside(place):
            subprocess.run(["ip", "-batch", "-"], input="\n".join(commands), text=True, check=True)
