"""Attacks of a service on other services, which must keep responding."""

from __future__ import annotations

import socket
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import pytest

from tests.harness.measurements import measure

ROOT = Path(__file__).parents[2]
from tests.lab.labcli import NO_DNS_CACHE, TWO_VPCS, LabCli, resident  # noqa: E402
from tests.lab.workers_lab import MAPS, PODS, SEND, SERVICES, TAP, begin, others_answer, run  # noqa: E402
from tests.timing.waiting import wait_until  # noqa: E402

pytestmark = [pytest.mark.soak, pytest.mark.root]

_CHANNEL: Final = (
    MAPS
    + """
import json, os
from juneau.model.ids import TenantId, Vip
from juneau.worker_protocol import messages
channel = maps._tell.__self__._channel.get_extra_info('socket').fileno()
def flood(message):
    while True:
        try:
            os.write(channel, message)
        except BlockingIOError:
            pass
"""
)
_ATTACKS: Final = {
    "forks 400 processes that loop": """
import os
for _ in range(400):
    if not os.fork():
        while True: pass
""",
    "allocates in 20 processes": """
import os
for _ in range(20):
    if not os.fork():
        kept = []
        while True: kept.append(bytearray(1 << 20))
""",
    "fills its file system": "open('/tmp/x', 'wb').write(bytes(1 << 30))",
    "takes ports of the node": """
import socket
kept = [socket.socket() for _ in range(4000)]
for each in kept: each.bind(('0.0.0.0', 0))
import time; time.sleep(3)
""",
    "asks for addresses without end": _CHANNEL
    + "flood(messages.packed_report(('vip', Vip(TenantId(2, 2), '10.80.0.2', '0a:00:00:00:00:01'), True)))",
    "claims names without end": _CHANNEL + "flood(messages.packed_report(('services', ['x' * 30000])))",
    "sends long messages": _CHANNEL + "flood(messages.packed_report(('answer', 10**9, [[]] * 8000)))",
    "sends captured packets that nobody wants": _CHANNEL
    + "flood(messages.packed_packet(bytes(65000), 1, 1, '', is_outgoing=True))",
    "writes garbage to its TAP": TAP + "while True: os.write(tap, os.urandom(1500))",
    "floods a Pod": SEND + "while True: send('10.80.0.20', '{pod}', {ifindex}, 0)",
    "runs 100 busy threads": """
import threading
def loop():
    while True: pass
for _ in range(100): threading.Thread(target=loop, daemon=True).start()
""",
}


@pytest.fixture(scope="module")
def lab(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LabCli]:
    lab = LabCli(tmp_path_factory.mktemp("attacks"))
    lab.up(TWO_VPCS + PODS, *SERVICES, NO_DNS_CACHE)
    yield lab
    lab.run("lab", "down")


@pytest.mark.parametrize("what", _ATTACKS)
@pytest.mark.measures
def test_neighbours_of_a_service_that(lab: LabCli, what: str) -> None:
    status = lab.json("lab", "status")
    target = next(row for row in status["pods"] if row["name"] == "blue1")
    index = socket.if_nametoindex(target["interface"])
    code = _ATTACKS[what].replace("{pod}", target["ip"]).replace("{ifindex}", str(index))
    before = resident(status["nodePid"])
    with others_answer(lab):
        begin(lab, code)
        time.sleep(6)
    measure("bad_service.memory", (resident(status["nodePid"]) - before) / 2**20)
    wait_until(lambda: run(lab, "result = 'works'") == "works")
