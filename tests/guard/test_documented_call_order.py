"""The source map lists the functions that a frame passes, in the order of their calls."""

from __future__ import annotations

import asyncio
import re
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from pkgutil import resolve_name
from types import FrameType
from unittest.mock import Mock

import pytest

from bench.rig.rig import LOOPS, Clock, Rig
from bench.rig.workloads import STREAMS, Client, Handlers
from juneau.services import Registry, VirtualService
from juneau.worker.host.service_manager import ServiceManager
from juneau.worker.process.service_runner import _RemoteMaps
from juneau.worker.process.view_replica import ViewReplica
from tests.services.service_fakes import FakeStack, subnet, view
from tests.timing.waiting import until

pytestmark = pytest.mark.interpreted

DOC = (Path(__file__).parents[2] / "docs/design/source-map.md").read_text()


def journey(title: str) -> list[str]:
    """The functions in the numbered list below `title`."""
    after = DOC.split(f"**{title}**", 1)[1]
    return re.findall(r"^\d+\. `([\w.]+)`", re.split(r"\n\*\*|\n## ", after)[0], re.MULTILINE)


@contextmanager
def recorded() -> Iterator[list[str]]:
    """The functions of juneau, in the order of their first call."""
    called: dict[str, None] = {}

    def on_event(frame: FrameType, event: str, _: object) -> None:
        module = frame.f_globals.get("__name__", "")
        if event == "call" and module.startswith("juneau."):
            called.setdefault(f"{module.removeprefix('juneau.')}.{frame.f_code.co_qualname}")

    order: list[str] = []
    sys.setprofile(on_event)
    try:
        yield order
    finally:
        sys.setprofile(None)
        order.extend(called)


def assert_in_order(steps: list[str], order: list[str], at_least: int = 10) -> None:
    assert len(steps) >= at_least
    assert [step for step in steps if step not in order] == []
    assert sorted(steps, key=order.index) == steps


def test_from_a_frame_on_the_tap_to_the_handler() -> None:
    async def send_data() -> list[str]:
        async with Rig(Handlers()) as rig:
            client = Client(STREAMS, 40_000)
            handshake = client.connect()
            frames = next(handshake)
            while frames:
                rig.begin(frames)
                await rig.run()
                try:
                    frames = handshake.send(rig.socket.take())
                except StopIteration:
                    frames = []
            rig.begin([client.segment(b"echo\n")])
            with recorded() as order:
                await rig.run()
            return order

    clock = Clock()
    loop = LOOPS["asyncio"][1](clock)
    with clock.patched():
        order = loop.run_until_complete(send_data())
    loop.close()
    assert_in_order(journey("From data on the TAP to the handler that waits for it"), order)


async def test_from_a_deleted_subnet_to_its_closed_ports() -> None:
    class Echo(VirtualService):
        offset = 3
        tcp_ports = (7,)

    requests, changes_applied, stack = [], [], FakeStack()
    deleted = subnet("a-net", "a", 100)
    host = ServiceManager(Registry(_RemoteMaps(requests.append), lambda vpc_id: stack), [Echo()])
    await host.update(view(deleted))
    replica = ViewReplica(host, Mock(), changes_applied.append)
    replica.add(("remove", deleted))
    with recorded() as order:
        following = asyncio.create_task(replica.run())
        await until(lambda: changes_applied)
    following.cancel()
    await host.close()

    title = "From a deleted Subnet to its closed ports"
    assert_in_order(journey(title), order, at_least=9)
    assert [(kind, is_wanted) for kind, _, is_wanted in requests[-2:]] == [("port", False), ("vip", False)]
    assert (stack.servers, stack.addresses) == ({}, set())

    of_daemon = DOC.partition(title)[2].partition("In the daemon,")[2].partition("\n\n")[0]
    assert len([resolve_name(f"juneau.{name}") for name in re.findall(r"`([\w.]+)`", of_daemon)]) == 3


def test_the_places_of_rules_exist() -> None:
    root = Path(__file__).parents[2]
    places = re.findall(r"^\| .* \| `([\w/]+\.\w+)` \|$", DOC, re.M)
    assert len(places) > 5
    assert [place for place in places if not (root / place).exists()] == []


def test_every_directory_has_its_line() -> None:
    root = Path(__file__).parents[2]
    packages = {path.parent.name for path in (root / "juneau").glob("*/__init__.py")}
    assert set(re.findall(r"^  (\w+)/ ", DOC, re.MULTILINE)) == packages


def test_every_package_inside_those_has_its_name_in_the_tree() -> None:
    tree = DOC.split("## The source tree")[1].split("```")[1]
    entries = dict(re.findall(r"^  (\w+)/ (.*(?:\n    .*)*)", tree, re.MULTILINE))
    folders = [path.parent for path in (Path(__file__).parents[2] / "juneau").glob("*/*/__init__.py")]
    assert [each for each in folders if f"{each.name}/" not in entries[each.parent.name]] == []
