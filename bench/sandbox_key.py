"""`python -m bench.sandbox_key`: what `juneau run --key` costs. Needs root.

The API is in another network namespace behind a veth, and answers only a call with the key. All programs run
with OpenSSL's defaults.

The first table has the CPU time of juneau's process, beside that of nginx, which the same client reaches on
loopback. The benchmark lists the goals that this table misses.

The second has the median time of a call on a kept connection: without juneau and with the key, through
`--allow` with the key, and through `--key` with the placeholder. The API repeats the key in its answer. The
benchmark fails if `--key` adds more than 3 ms.

The third has the same for a GET on a new connection, with its DNS lookup and handshakes. It has no goal.
"""

from __future__ import annotations

import argparse
import os
import sys
from collections.abc import Mapping
from contextlib import ExitStack, chdir
from datetime import timedelta
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from typing import Final

from bench import https_calls
from bench.https_calls import API_CODE, BESIDE_NGINX, CLIENT_CODE, KEY, Client, Proxy
from bench.load.https_clients import WORK
from bench.model import BenchError, Unavailable
from bench.peers.nginx_proxy import NGINX, nginx_proxy
from bench.ratios import compare, in_turn
from bench.report import markdown
from bench.sandbox import ADDRESS, JUNEAU, NAME, PYTHON, server_behind_veth
from juneau.base.certificates import CertificateAuthority

_MOST_ADDED_MS: Final = 3.0
_GOALS: Final = {"download": 1.4, "upload": 1.4, "events": 3.5, "connect": 1.8}
_DIRECT: Final = "without juneau"
_KEYED: Final = "`--key`"
_RUN: Final = (*JUNEAU, "run", "--env=OPENSSL_CONF")
_SIDES: Final = {
    _DIRECT: (),
    "`--allow`": (*_RUN, f"--allow={NAME}", "--env=API_KEY", "--env=SSL_CERT_FILE"),
    _KEYED: (*_RUN, f"--key=API_KEY@{NAME}"),
}
_CLIENT: Final = (PYTHON, "-c", CLIENT_CODE, NAME)


def _print_times(clients: Mapping[str, Client], work: str, rounds: int, seconds: float) -> float:
    """Print the time of a call on each side, and return the ms that `--key` adds."""
    samples: dict[str, list[float]] = {side: [] for side in clients}
    for round_number in range(rounds):
        for side, client in in_turn(clients.items(), round_number):
            samples[side].append(1000 * client.repeat(work, seconds)[1])

    direct = samples[_DIRECT]
    added = {side: median(times) - median(direct) for side, times in samples.items()}
    rows = [
        [side, f"{median(times):.2f}", f"{added[side]:.2f}", str(compare(times, direct))]
        for side, times in samples.items()
    ]
    print(markdown([WORK[work].title, "ms", "added ms", f"÷ {_DIRECT}"], rows), end="\n\n")
    return added[_KEYED]


def _run(folder: Path, rounds: int, seconds: float) -> None:
    ca = folder / "ca.pem"
    pem = folder / "server.pem"
    authority = CertificateAuthority("benchmark", timedelta(days=1))
    ca.write_bytes(authority.certificate)
    pem.write_bytes(b"".join(authority.issue("server", [NAME])))
    os.environ.update(API_KEY=KEY, SSL_CERT_FILE=str(ca))
    https_calls.use_default_openssl()

    with server_behind_veth(API_CODE, str(pem), KEY), ExitStack() as stack:
        nginx = stack.enter_context(nginx_proxy((), api=ADDRESS, host=NAME, key=KEY, pem=pem, ca=ca))
        of_nginx = stack.enter_context(https_calls.client([*_CLIENT, "127.0.0.1"]))
        clients = {
            side: stack.enter_context(https_calls.client([*prefix, *_CLIENT, NAME]))
            for side, prefix in _SIDES.items()
        }
        for client in clients.values():
            client.repeat("echo", 0.1)  # so that no start disturbs a measurement

        proxies = {
            _KEYED: Proxy(clients[_KEYED], [clients[_KEYED].process.pid], BESIDE_NGINX),
            NGINX: Proxy(of_nginx, [nginx], BESIDE_NGINX),
        }
        samples = https_calls.measure(proxies, rounds, seconds)
        missed = https_calls.print_comparison(samples, _KEYED, NGINX, _GOALS)
        added_ms = _print_times(clients, "echo", rounds, seconds / 2)
        _print_times(clients, "connect", rounds, seconds / 2)

    for goal in missed:
        print(f"missed: {goal}")
    if added_ms > _MOST_ADDED_MS:
        sys.exit(f"--key adds more than {_MOST_ADDED_MS} ms to a call")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=10)
    parser.add_argument("--seconds", type=float, default=0.5, help="of one measurement")
    options = parser.parse_args()
    if min(options.rounds, options.seconds) <= 0:
        parser.error("--rounds and --seconds must be above 0")

    try:
        with TemporaryDirectory() as folder, chdir(folder):
            _run(Path(folder), options.rounds, options.seconds)
    except (BenchError, Unavailable) as error:
        raise SystemExit(f"bench.sandbox_key: {error}") from None


if __name__ == "__main__":
    main()
