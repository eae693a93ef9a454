"""Header prediction has the same effects as the general path."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any
from unittest import mock

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from juneau.netstack.tcp import TcpSettings, table
from juneau.netstack.tcp.receive_queue import ReceiveQueue
from juneau.netstack.tcp.sender import Sender
from juneau.netstack.types import MILLISECOND, SECOND, Link
from tests.harness.example_counts import scaled
from tests.netstack.tcp.tcp_kit import Pair, WireModel
from tests.netstack.tcp.tcp_strategies import STREAM, links, options, wires

BULK = bytes(n * n % 251 for n in range(3_000_000))


def run_transfer(pair: Pair, up: bytes, down: bytes, chunk: int, waiting: int) -> list[tuple[object, ...]]:
    """Transfer `up` and `down`; return every packet with its time and sender.

    An application writes the next `chunk` bytes when fewer than `waiting` bytes are queued.
    """
    log: list[tuple[object, ...]] = []
    for name, host in (("a", pair.a), ("b", pair.b)):
        host.take = recording(host.take, lambda tx, name=name: log.append((pair.now, name, tx.to_bytes())))  # type: ignore[method-assign]
    _conn, client, server = pair.connect(up, down)
    client.chunk = server.chunk = chunk
    pair.limit_outgoing = waiting
    pair.run(until=2_000 * SECOND)
    assert (bytes(client.received or b""), bytes(server.received or b"")) == (down, up)
    return log


def recording(take: Callable[[], list[Any]], note: Callable[[Any], object]) -> Callable[[], list[Any]]:
    def noted() -> list[Any]:
        taken = take()
        for tx in taken:
            note(tx)
        return taken

    return noted


@pytest.mark.interpreted
@given(
    options, links, wires, st.integers(0, 2**16), st.sampled_from([1, 50, 700, 3_000]),
    st.sampled_from([1, 900, 6_000]), st.booleans(),
)  # fmt: skip
@settings(max_examples=scaled(60), deadline=None, suppress_health_check=[HealthCheck.too_slow])
def test_fast_and_general_path_send_the_same_packets(options, link, wire, seed, chunk, waiting, both):
    up, down = STREAM[: chunk * 40], STREAM[: chunk * 30] if both else b""
    check_same_packets(
        lambda: run_transfer(Pair(options, link=link, wire=wire, seed=seed), up, down, chunk, waiting)
    )


@pytest.mark.interpreted
@pytest.mark.parametrize("seed", range(20))
def test_both_paths_send_the_same_packets_with_heavy_loss(seed):
    wire = WireModel(loss=0.15, delay=5 * MILLISECOND)
    options = TcpSettings(nodelay=True)
    check_same_packets(
        lambda: run_transfer(Pair(options, wire=wire, seed=seed), STREAM[:60_000], b"", 700, 6_000)
    )


GSO_PACKETS = Link(checksum_offload=True, tso=True)


@pytest.mark.interpreted
@pytest.mark.parametrize("loss", [0, 0.01])
@pytest.mark.parametrize("push_segments", [0, 1])
def test_fast_and_general_path_send_the_same_gso_packets(loss, push_segments):
    options = TcpSettings(push_segments=push_segments)
    wire = WireModel(loss=loss, delay=2 * MILLISECOND)
    up, down = BULK, BULK[:300_000]
    check_same_packets(
        lambda: run_transfer(Pair(options, link=GSO_PACKETS, wire=wire), up, down, 65_536, 400_000)
    )


def check_same_packets(run: Callable[[], list[tuple[object, ...]]]) -> None:
    fast = run()
    with mock.patch.object(table, "receive_predicted", return_value=False):
        assert run() == fast


@pytest.mark.interpreted
def test_small_messages_take_the_fast_path():
    taken = 0
    path = table.receive_predicted

    def counted(*args: Any) -> bool:
        nonlocal taken
        took = path(*args)
        taken += took
        return took

    with mock.patch.object(table, "receive_predicted", counted):
        pair = Pair(TcpSettings(), wire=WireModel(delay=5 * MILLISECOND))
        run_transfer(pair, STREAM[:500], STREAM[:500], 10, 1)
    assert taken >= 2 * 49, "all but the last segments, which have a FIN"


@pytest.mark.interpreted
def test_several_gso_packets_are_sent_at_once():
    found = []
    path = Sender.next_data

    def counted(*args: Any) -> tuple[int, int]:
        size, count = path(*args)
        found.append((size, count))
        return size, count

    with mock.patch.object(Sender, "next_data", counted):
        pair = Pair(TcpSettings(), link=GSO_PACKETS, wire=WireModel(delay=2 * MILLISECOND))
        run_transfer(pair, BULK, b"", 65_536, 400_000)
    assert sum(size * count for size, count in found if size > 60_000) > len(BULK) / 2
    assert max(count for _, count in found) > 1


def test_small_out_of_order_chunks_are_joined():
    """A hundred chunks of one byte become one chunk when gaps are filled."""
    packet = memoryview(bytes(100))
    whole = ReceiveQueue()
    for _ in range(100):
        one = ReceiveQueue()
        one.append(packet[:1])
        whole.extend(one)
    assert [len(piece) for piece in whole.take(1_000)] == [100]
