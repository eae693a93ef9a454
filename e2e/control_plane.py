"""A control plane of Kubernetes for tests: etcd, kube-apiserver and kube-controller-manager.

On loopback, it has no nodes, so Pods are never started. `cluster` adds them, and the scheduler.
"""

from __future__ import annotations

import json
import os
import shutil
import signal
import socket
import subprocess
import sys
import time
from base64 import b64encode
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from datetime import timedelta
from ipaddress import IPv4Network
from pathlib import Path
from types import MappingProxyType
from typing import Final

from e2e.kubectl import RARE_GC, kubectl
from juneau.base.certificates import Certificate, CertificateAuthority

SERVICE_CIDR: Final = "10.96.0.0/12"
_TIMEOUT_S: Final = 120.0
_REVISION: Final = Path(__file__).with_name("etcd_revision.py")
_CONTROLLERS: Final = (
    "garbage-collector-controller",
    "namespace-controller",
    "serviceaccount-controller",
    "endpointslice-controller",
    "daemonset-controller",
    "deployment-controller",
    "replicaset-controller",
    "clusterrole-aggregation-controller",
)
_AUDIT: Final = {
    "apiVersion": "audit.k8s.io/v1",
    "kind": "Policy",
    "omitStages": ["RequestReceived"],
    "rules": [
        {"level": "Metadata", "userGroups": ["system:serviceaccounts:juneau-system"]},
        {"level": "None"},
    ],
}
"""Audit policy: log only the requests of juneau's ServiceAccounts."""


class ControlPlane:
    """Call `start` once, and `stop` in any case."""

    def __init__(
        self,
        folder: Path,
        binaries: Path,
        address: str = "127.0.0.1",
        enter: Sequence[str] = (),
        options: Mapping[str, Sequence[str]] = MappingProxyType({}),
    ) -> None:
        """`folder`: for all files. `binaries`: where the programs are. `address`: of the API server.

        `enter`: a command prefix, to run in another network namespace. `options`: extra flags, by program.
        """
        self.folder = folder
        self.audit_log = folder / "audit.log"
        self._address, self._enter, self._options = address, enter, options
        self._binaries = binaries
        self._files_made = 0
        self._processes: dict[str, subprocess.Popen[bytes]] = {}
        self._authority = CertificateAuthority("e2e", timedelta(days=1))
        self.etcd_port, self._peer, self.port = free_port(), free_port(), free_port()
        self.admin = self.kubeconfig("admin", organization="system:masters")

    def start(self, *, with_controllers: bool = True) -> None:
        (self.folder / "ca.crt").write_bytes(self._authority.certificate)
        names = {
            self._address,
            "127.0.0.1",
            "localhost",
            "kubernetes.default.svc",
            str(IPv4Network(SERVICE_CIDR)[1]),
        }
        self._certificate("server", self._authority.issue("server", sorted(names)))
        self._certificate("client", self._authority.issue("client", organization="system:masters"))
        self._certificate("tokens", self._authority.issue("tokens"))
        (self.folder / "audit.json").write_text(json.dumps(_AUDIT))
        self._start_etcd()
        self.start_api_server()
        self.wait_ready()
        if with_controllers:
            self.start_controller_manager()

    def start_controller_manager(self) -> None:
        """Its garbage collector knows today's kinds at once, and looks for new ones only every 30 s."""
        kubeconfig = self.kubeconfig("system:kube-controller-manager")
        self.run(
            "kube-controller-manager",
            f"--kubeconfig={kubeconfig}",
            f"--authentication-kubeconfig={kubeconfig}",
            f"--authorization-kubeconfig={kubeconfig}",
            "--bind-address=127.0.0.1",
            "--secure-port=0",
            "--leader-elect=false",
            "--use-service-account-credentials",
            f"--controllers={','.join(_CONTROLLERS)}",
            *self._files(service_account_private_key_file="tokens.key", root_ca_file="ca.crt"),
        )
        until(lambda: self.kubectl("get", "serviceaccount", "default", check=False).returncode == 0)

    def _start_etcd(self) -> None:
        self.run(
            "etcd",
            "--name=e2e",
            f"--data-dir={self.folder / 'etcd'}",
            "--unsafe-no-fsync",
            f"--listen-client-urls=https://127.0.0.1:{self.etcd_port}",
            f"--advertise-client-urls=https://127.0.0.1:{self.etcd_port}",
            f"--listen-peer-urls=http://127.0.0.1:{self._peer}",
            f"--initial-advertise-peer-urls=http://127.0.0.1:{self._peer}",
            f"--initial-cluster=e2e=http://127.0.0.1:{self._peer}",
            *self._files(cert_file="server.crt", key_file="server.key", trusted_ca_file="ca.crt"),
            "--client-cert-auth",
            "--log-level=warn",
        )

    def save_snapshot(self) -> None:
        etcd = self._processes["etcd"]
        etcd.send_signal(signal.SIGSTOP)
        try:
            shutil.copytree(self.folder / "etcd", self.folder / "snapshot")
        finally:
            etcd.send_signal(signal.SIGCONT)

    def restore_snapshot(self, *, bump: bool) -> None:
        """`bump`: as with `--bump-revision --mark-compacted` of etcdutl, which etcd 3.4 lacks."""
        self.kill("kube-apiserver")
        before = self._etcd_revision(0)
        self.kill("etcd")
        shutil.rmtree(self.folder / "etcd")
        (self.folder / "snapshot").rename(self.folder / "etcd")
        self._start_etcd()
        self._etcd_revision(before + 1 if bump else 0)
        self.start_api_server()
        self.wait_ready()

    def _etcd_revision(self, least: int) -> int:
        command = [*self._enter, sys.executable, str(_REVISION), str(self.etcd_port), str(least)]
        return int(subprocess.check_output(command, cwd=self.folder, timeout=_TIMEOUT_S))

    def start_api_server(self) -> None:
        """Start or restart the API server. It is killed when the calling thread exits."""
        self.run(
            "kube-apiserver",
            f"--etcd-servers=https://127.0.0.1:{self.etcd_port}",
            *self._files(
                etcd_cafile="ca.crt",
                etcd_certfile="client.crt",
                etcd_keyfile="client.key",
                tls_cert_file="server.crt",
                tls_private_key_file="server.key",
                client_ca_file="ca.crt",
                service_account_key_file="tokens.crt",
                service_account_signing_key_file="tokens.key",
                audit_policy_file="audit.json",
                audit_log_path="audit.log",
            ),
            "--service-account-issuer=https://kubernetes.default.svc",
            "--authorization-mode=Node,RBAC",
            "--enable-admission-plugins=NodeRestriction",
            f"--bind-address={self._address}",
            "--advertise-address=192.0.2.1",  # a placeholder that no client uses
            "--endpoint-reconciler-type=none",
            f"--secure-port={self.port}",
            f"--service-cluster-ip-range={SERVICE_CIDR}",
            "--allow-privileged",
            "--profiling=false",
        )

    def wait_ready(self) -> None:
        """Wait until the API server answers."""
        until(self._is_ready)

    def stop(self, number: signal.Signals = signal.SIGTERM) -> None:
        for name in reversed(list(self._processes)):
            self.kill(name, number)

    def kill(self, name: str, number: signal.Signals = signal.SIGKILL) -> None:
        """End one of the programs, and wait for its end."""
        process = self._processes.pop(name)
        process.send_signal(number)
        with suppress(subprocess.TimeoutExpired):
            process.wait(5)
        process.kill()
        process.wait()

    def kubeconfig(self, user: str, organization: str = "", token: str = "", port: int = 0) -> Path:
        """Return a file for this user, who has a certificate or a token."""
        if token:
            who = {"token": token}
        else:
            made = self._authority.issue(user, organization=organization)
            who = {"client-certificate-data": _text(made.chain), "client-key-data": _text(made.key)}
        server = {
            "server": f"https://{self._address}:{port or self.port}",
            "certificate-authority-data": _text(self._authority.certificate),
        }
        found = {
            "apiVersion": "v1",
            "kind": "Config",
            "clusters": [{"name": "e2e", "cluster": server}],
            "users": [{"name": "e2e", "user": who}],
            "contexts": [{"name": "e2e", "context": {"cluster": "e2e", "user": "e2e"}}],
            "current-context": "e2e",
        }
        self._files_made += 1
        path = self.folder / f"{user.replace(':', '-')}-{self._files_made}.kubeconfig"
        path.write_text(json.dumps(found))
        return path

    def service_account(self, name: str, *options: str, port: int = 0) -> Path:
        """Return a kubeconfig for a ServiceAccount of juneau, with `options` of `kubectl create token`."""
        done = self.kubectl("create", "token", name, "-n", "juneau-system", "--duration=3h", *options)
        return self.kubeconfig(name, token=done.stdout.strip(), port=port)

    def kubectl(
        self, *arguments: str, text: str = "", check: bool = True, kubeconfig: Path | None = None
    ) -> subprocess.CompletedProcess[str]:
        """Run kubectl as this user, or as administrator."""
        program = [*self._enter, str(self._binaries / "kubectl")]
        return kubectl(program, kubeconfig or self.admin, arguments, text=text, check=check)

    def _is_ready(self) -> bool:
        process = self._processes["kube-apiserver"]
        if process.poll() is not None:
            raise RuntimeError(f"kube-apiserver ended (see {self.folder / 'kube-apiserver.log'})")
        return self.kubectl("get", "--raw", "/readyz", check=False).returncode == 0

    def run(self, name: str, *arguments: str) -> None:
        """Start a program. It is killed when the calling thread exits (PR_SET_PDEATHSIG)."""
        with (self.folder / f"{name}.log").open("ab") as log:
            self._processes[name] = subprocess.Popen(
                ["setpriv", "--pdeathsig", "KILL", *self._enter]
                + [self._binaries / name, *arguments, *self._options.get(name, ())],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                cwd=self.folder,
                env=os.environ | RARE_GC,
            )

    def _files(self, **options: str) -> list[str]:
        return [f"--{name.replace('_', '-')}={self.folder / file}" for name, file in options.items()]

    def _certificate(self, name: str, found: Certificate) -> None:
        (self.folder / f"{name}.crt").write_bytes(found.chain)
        (self.folder / f"{name}.key").write_bytes(found.key)


def _text(pem: bytes) -> str:
    """Return a certificate or a key as a kubeconfig contains it."""
    return b64encode(pem).decode()


def free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as server:
        port: int = server.getsockname()[1]
        return port


def until(condition: Callable[[], bool]) -> None:
    end = time.monotonic() + _TIMEOUT_S
    while not condition():
        if time.monotonic() > end:
            raise TimeoutError("the control plane did not start")
        time.sleep(0.1)
