"""Measure the failover of an egress address: `python -m bench.egress_failover [--rounds 20]`.

The address moves between two nodes, and is announced by a gratuitous ARP. A Pod of a third node then tries a
new connection every 20 ms. The time in which keepalived or a cloud detects a failure is not included.
"""

from __future__ import annotations

import argparse
import socket
import time
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from statistics import median
from typing import Final

from bench.egress_address import ADDRESS, with_client
from bench.model import BenchError
from bench.peers.nodes import SERVER
from bench.report import markdown

_ATTEMPT_S: Final = 0.02
_GIVE_UP_S: Final = 60.0
_TARGET: Final = (SERVER, 80)


def _connect() -> None:
    deadline = time.monotonic() + _GIVE_UP_S
    while time.monotonic() < deadline:
        with suppress(TimeoutError), socket.create_connection(_TARGET, _ATTEMPT_S):
            return
    raise BenchError(f"no connection within {_GIVE_UP_S:.0f} s after the address has moved")


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=20)
    rounds = parser.parse_args(arguments).rounds

    times_ms = []
    with with_client() as nodes, nodes.inside("servers", partial(socket.create_server, _TARGET)) as listener:
        for number in range(rounds):
            nodes.move_address(ADDRESS, "two" if number % 2 else "three")
            announced = time.monotonic()
            nodes.inside("client", _connect)
            times_ms.append((time.monotonic() - announced) * 1000)
            listener.accept()[0].close()

    row = ["from the announcement to a new connection", f"{median(times_ms):.1f}", f"{max(times_ms):.1f}"]
    print(markdown(("ms", "median", f"longest of {rounds}"), [row]))


if __name__ == "__main__":
    main()
