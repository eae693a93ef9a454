"""The flow log when nobody reads it."""

import asyncio
import fcntl
import json
import os
import secrets

import pytest

from juneau.model.cluster import Vpc
from juneau.model.flow_reports import MAX_RECORDS, Flow
from juneau.node.flow_log.collector import Collector
from juneau.node.flow_log.output import Output
from juneau.node.node import Node
from juneau.packetplane import PlaneSettings
from juneau.packetplane.bpf import bpffs
from juneau.packetplane.plane import PacketPlane

LOUD, QUIET = Vpc("loud", 7, flow_log="Denials"), Vpc("quiet", 8, flow_log="Denials")
ROUNDS = 4


@pytest.mark.root
async def test_a_blocked_reader_does_not_stall_the_event_loop_and_later_gets_all_counts():
    name = f"jt-{secrets.token_hex(4)}"
    node = Node(
        PacketPlane.open_without_tap(PlaneSettings(tap_name=name, pin_path=f"{bpffs.MOUNT_POINT}/{name}"))
    )
    reading, writing = os.pipe()
    fcntl.fcntl(writing, fcntl.F_SETPIPE_SZ, 4096)
    with os.fdopen(reading) as reader:
        try:
            node.view.put(LOUD)
            node.view.put(QUIET)
            collector, reports = Collector(node, Output(writing)), node.workers.flow_reports
            for number in range(ROUNDS):
                for each in range(MAX_RECORDS):
                    reports.add(LOUD, Flow("dns", "denied", "10.0.0.5", name=f'{number}"\n{each}.test'))
                reports.add(QUIET, Flow("dns", "denied", "10.0.0.5", name="a.test"))
                await collector.flush()
                assert not collector.output.idle.is_set()
            read = asyncio.create_task(asyncio.to_thread(reader.readlines))
            await asyncio.to_thread(collector.output.idle.wait)
            await collector.flush()
            await asyncio.to_thread(collector.output.idle.wait)
        finally:
            os.close(writing)
            await node.close()
        found = list(map(json.loads, await read))
    assert [line["requests"] for line in found if line["vpc"] == "quiet"] == [1, ROUNDS - 1]
    *flows, last = (line for line in found if line["vpc"] == "loud")
    assert (len(flows), last["skipped"]) == (2 * MAX_RECORDS, (ROUNDS - 2) * MAX_RECORDS)


def test_a_closed_reader_is_reported_once(caplog):
    reading, writing = os.pipe()
    os.close(reading)
    with open(writing, "wb"):
        output = Output(writing)
        for _ in range(2):
            output.start([b"{}\n"])
            output.idle.wait()
    assert caplog.text.count("write the flow log: Broken pipe") == 1
