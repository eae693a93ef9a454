"""The CPU time of calls through the credential proxy, mitmproxy and nginx, and the proxy's memory.

Each ends the client's TLS, adds a header, and calls an API over verified TLS behind a veth. The API answers
only with that header. mitmproxy has its own virtual environment, kernel sockets, and an addon that logs a
line; it checks no rule and masks nothing. For juneau, all processes of the node count, with the TCP/IP stack.
All programs run with OpenSSL's defaults, as in juneau's image, and not with this machine's `openssl.cnf`.

It fails above 0.4 of mitmproxy's CPU time for a request on an open connection, or if a download of 1 GB adds
20 MiB to the worker.
"""

from __future__ import annotations

import argparse
import os
import ssl
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import Final

from bench import build, cpus, https_calls
from bench.https_calls import API_CODE, BESIDE_NGINX, CLIENT_CODE, KEY, Proxy
from bench.load.https_clients import call, connect
from bench.model import CACHE, JUNEAU, ROOT, BenchError, Peer, Settings, Unavailable, python_module, run
from bench.netns import network, within
from bench.peers import dns, kernel
from bench.peers.juneau import lab, pod, storage_key
from bench.peers.nginx_proxy import NGINX, nginx_proxy
from bench.peers.process import serving
from juneau.lab.network import namespaces
from juneau.lab.pods.launch_plan import node_netns
from juneau.lab.settings import lab_settings
from juneau.lab.state import find_pod
from juneau.node.networking.netns import run_inside

MITMPROXY: Final = "mitmproxy 12.3.2"
HOST: Final = "api.example.com"
_OURS: Final = "credential proxy"
_BESIDE_MITMPROXY: Final = ("get", "post", "connect")
_GOALS: Final = {"get": 0.4, "post": 0.4}
_MOST_GROWTH_MIB: Final = 20
_DOWNLOAD_BYTES: Final = 10**9
_DOWNLOAD: Final = f"/v1/bytes/{_DOWNLOAD_BYTES}"
_STALLED_DOWNLOADS: Final = 64
_PACKAGE: Final = ROOT / "packages/credential-proxy"
_PROXY_ADDRESS: Final = "10.80.0.4"
_MANIFESTS: Final = """
apiVersion: juneau.loutres.me/v1alpha1
kind: Vpc
metadata: {name: bench}
spec: {virtualServices: {credential-proxy: {enabled: true}}}
---
apiVersion: juneau.loutres.me/v1alpha1
kind: Subnet
metadata: {name: bench}
spec: {vpc: bench, cidr: 10.80.0.0/24}
---
apiVersion: v1
kind: Pod
metadata: {name: client, annotations: {juneau.loutres.me/subnet: bench}}
spec: {containers: [{name: idle, image: none, command: [sleep, infinity]}]}
"""
_RULES: Final = """
limits = {{calls_per_second = 100_000, burst = 100_000}}
host."{host}" = {{connect_to = "{address}:443", ca_file = "ca.crt"}}

[[rule]]
namespace = "default"
service_account = "default"
vpc_storage_key = "{storage_key}"
host = "{host}"
key_file = "key"
allow = ["GET /v1/**", "POST /v1/*"]
"""
_ADDON: Final = f"""
import json

log = open("mitmproxy.log", "w", buffering=1)

def server_connect(data):
    data.server.sni = "{HOST}"

def requestheaders(flow):
    flow.request.headers["Authorization"] = "Bearer {KEY}"

def response(flow):
    print(json.dumps([flow.request.method, flow.request.path, flow.response.status_code]), file=log)
"""


def _prepare(folder: Path) -> None:
    """Write the files of all servers. One certificate serves for the API and for all proxies."""
    folder.chmod(0o755)
    command = python_module("juneau_credential_proxy.cli")
    run(*command, "certificates", f"--ca={folder}/ca", f"--secret={folder}/secret", HOST)
    (folder / "secret/ca.crt").write_bytes((folder / "ca/ca.crt").read_bytes())
    (folder / "secret/key").write_text(KEY)
    (folder / "lab.yaml").write_text(_MANIFESTS)
    (folder / "addon.py").write_text(_ADDON.replace("mitmproxy.log", f"{folder}/mitmproxy.log"))


def _mitmdump() -> list[str]:
    """Return the command of mitmproxy, which is installed at the first run."""
    environment = CACHE / MITMPROXY.replace(" ", "-")
    if not (environment / "bin/mitmdump").exists():
        python = run(str(ROOT / "scripts/conda-program"), "python3.13", "python=3.13", timeout=900).strip()
        run(python, "-m", "venv", "--clear", str(environment), timeout=300)
        run(str(environment / "bin/pip"), "install", "-q", MITMPROXY.replace(" ", "=="), timeout=900)
    return [str(environment / "bin/mitmdump")]


@contextmanager
def _api(folder: Path, proxy_netns: str) -> Iterator[str]:
    """Run the upstream server behind a veth of the proxy's namespace, and yield its address."""
    with dns.upstream_namespace(proxy_netns) as (netns, address):
        command = [sys.executable, "-c", API_CODE, f"{folder}/secret/{HOST}.pem", KEY]
        with serving([*Settings().client(), *within(netns), *command]) as server:
            server.until(lambda: server.has_printed("ready"))
            yield address


@contextmanager
def _in_worker(folder: Path, package: Path | None) -> Iterator[Peer]:
    settings = Settings()
    service = "juneau_credential_proxy.service:CredentialProxy"
    options = [f"--service-secret=juneau-credential-proxy={folder}/secret"]
    with (
        lab(settings, folder / "lab.yaml", [service], package=package, options=options) as up,
        _api(folder, node_netns(up.name)) as address,
    ):
        rules = _RULES.format(host=HOST, address=address, storage_key=storage_key(up, "bench"))
        (folder / "secret/rules.toml").write_text(rules)
        peer = pod(up, "client", settings, JUNEAU, {}, vip=_PROXY_ADDRESS)
        peer.client(*_curl(folder, peer, "/v1/small"), "--retry", "20", "--retry-delay", "1", timeout=60)
        yield peer


@contextmanager
def _mitmproxy(folder: Path, mitmdump: Sequence[str]) -> Iterator[Peer]:
    settings = Settings()
    with network("kernel") as (netns, client), _api(folder, netns) as address:
        options = [f"confdir={folder}/mitmproxy", f"ssl_verify_upstream_trusted_ca={folder}/ca/ca.crt"]
        options += ["keep_host_header=true", "http2=false", "connection_strategy=lazy", "block_global=false"]
        command = [*mitmdump, "--quiet", *(f"--set={option}" for option in options)]
        command += [f"--mode=reverse:https://{address}:443@443", f"--certs={folder}/secret/{HOST}.pem"]
        command += [f"--scripts={folder}/addon.py"]
        with serving([*settings.server(), *within(netns), *command]) as server:
            server.until(lambda: bool(run(*within(netns), "ss", "-Hltn")))
            yield _on_kernel_sockets(MITMPROXY, server.pid, client)


@contextmanager
def _nginx(folder: Path) -> Iterator[Peer]:
    with network("kernel") as (netns, client), _api(folder, netns) as address:
        enter = [*Settings().server(), *within(netns)]
        pem = folder / f"secret/{HOST}.pem"
        with nginx_proxy(enter, api=address, host=HOST, key=KEY, pem=pem, ca=folder / "ca/ca.crt") as pid:
            yield _on_kernel_sockets(NGINX, pid, client)


def _on_kernel_sockets(name: str, pid: int, client_netns: str) -> Peer:
    enter = [*Settings().client(), *within(client_netns)]
    return Peer(name=name, address=kernel.SERVER_ADDRESS, ports={}, enter=enter, pids=lambda: [pid])


def _curl(folder: Path, peer: Peer, path: str) -> list[str]:
    target = ["--resolve", f"{HOST}:443:{peer.address}", f"https://{HOST}{path}"]
    return ["curl", "-fsS", "--noproxy", "*", "--cacert", f"{folder}/ca/ca.crt", "-o", os.devnull, *target]


@contextmanager
def _with_client(folder: Path, peer: Peer, works: Sequence[str]) -> Iterator[Proxy]:
    variables = ["env", "API_KEY=", f"SSL_CERT_FILE={folder}/ca/ca.crt"]
    command = [*peer.enter, *variables, sys.executable, "-c", CLIENT_CODE, HOST, peer.address]
    with https_calls.client(command) as client:
        yield Proxy(client, peer.server_pids(), works)


@contextmanager
def _peak_growth(pid: int) -> Iterator[list[float]]:
    """Yield a list that afterwards has the MiB by which the resident memory has grown at its peak."""

    def mib(field: str) -> float:
        return int(Path(f"/proc/{pid}/status").read_text().split(f"{field}:")[1].split()[0]) / 1024

    Path(f"/proc/{pid}/clear_refs").write_text("5")  # this resets the peak
    before = mib("VmRSS")
    growth: list[float] = []
    yield growth
    growth.append(mib("VmHWM") - before)


def _measure_download(folder: Path, peer: Peer) -> tuple[float, float]:
    """Return the MiB that a download adds to the worker, and its seconds."""
    curl = [*_curl(folder, peer, _DOWNLOAD), "-w", "%{size_download} %{time_total}"]
    with _peak_growth(peer.server_pids()[-1]) as growth:
        size, seconds = peer.client(*curl, timeout=600).split()
    if int(size) != _DOWNLOAD_BYTES:
        raise BenchError(f"the download had {size} bytes")
    return growth[0], float(seconds)


def _measure_stalled_downloads(folder: Path, peer: Peer) -> float:
    """Return the MiB that each download adds to the worker while its Pod reads nothing."""
    context = ssl.create_default_context(cafile=folder / "ca/ca.crt")
    netns = namespaces.path(find_pod(lab_settings(peer.lab), "client").netns)
    with _peak_growth(peer.server_pids()[-1]) as growth, ExitStack() as stack:
        for _ in range(_STALLED_DOWNLOADS):
            connection = run_inside(netns, partial(connect, HOST, peer.address, context))
            stack.callback(connection.close)
            answer = stack.enter_context(call(connection, _DOWNLOAD))
            if answer.status != 200:
                raise BenchError(f"a stalled download has the status {answer.status}")
        time.sleep(3)  # for all buffers to fill
    return growth[0] / _STALLED_DOWNLOADS


def _run(options: argparse.Namespace) -> list[str]:
    """Print the results, and return the goals that were missed."""
    package = None if options.interpreted else build.package()
    mitmdump = _mitmdump()
    os.environ["PYTHONPATH"] = os.pathsep.join([str(_PACKAGE), str(ROOT)])
    https_calls.use_default_openssl()
    os.environ["no_proxy"] = "*"  # the worker would use the machine's proxy
    with tempfile.TemporaryDirectory() as name, ExitStack() as stack:
        folder = Path(name)
        _prepare(folder)
        ours = stack.enter_context(_in_worker(folder, package))
        if package:
            build.require_compiled(ours.server_pids())
        print(f"{JUNEAU}: pid {ours.server_pids()[-1]}", file=sys.stderr)  # for a profiler

        # First, while no earlier load has left free memory in the worker's heap.
        download_mib, download_s = _measure_download(folder, ours)
        sides = {
            MITMPROXY: (stack.enter_context(_mitmproxy(folder, mitmdump)), _BESIDE_MITMPROXY),
            _OURS: (ours, (*_BESIDE_MITMPROXY, *BESIDE_NGINX)),
            NGINX: (stack.enter_context(_nginx(folder)), BESIDE_NGINX),
        }
        proxies = {name: stack.enter_context(_with_client(folder, *side)) for name, side in sides.items()}
        with cpus.awake():
            samples = https_calls.measure(proxies, options.rounds, options.seconds)
        stalled_mib = _measure_stalled_downloads(folder, ours)

    print(f"The TCP/IP stack is {'interpreted' if options.interpreted else 'compiled'}.\n")
    missed = https_calls.print_comparison(samples, _OURS, MITMPROXY, _GOALS)
    https_calls.print_comparison(samples, _OURS, NGINX, {})
    if download_mib >= _MOST_GROWTH_MIB:
        missed.append(f"a download: {_MOST_GROWTH_MIB} MiB or more")

    print(f"A download of 1 GB takes {download_s:.1f} s, and adds {download_mib:.1f} MiB to the worker.")
    print(f"Each of {_STALLED_DOWNLOADS} downloads that the Pod does not read adds {stalled_mib:.1f} MiB.")
    return missed


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=10)
    parser.add_argument("--seconds", type=float, default=0.5, help="of one measurement")
    parser.add_argument("--interpreted", action="store_true", help="the checkout, not its compiled build")
    options = parser.parse_args()
    if min(options.rounds, options.seconds) <= 0:
        parser.error("--rounds and --seconds must be above 0")

    try:
        missed = _run(options)
    except (BenchError, Unavailable) as error:
        raise SystemExit(f"bench.credential_proxy: {error}") from None
    if missed:
        raise SystemExit("missed: " + "; ".join(missed))


if __name__ == "__main__":
    main()
