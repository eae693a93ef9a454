"""In a real worker, a burst from a Pod or from an upstream server reaches a Protocol in small portions."""

import socket

import pytest

from tests.lab.real_worker import UPSTREAM, real_worker
from tests.node.observe.scraped_metrics import scrape, total

pytestmark = [pytest.mark.root, pytest.mark.slow]

BURST = bytes(200_000)
SERVICE = f"""
import asyncio, time
from juneau.services import Listener, Protocol, VpcService

class Slow(asyncio.Protocol):
    '''It needs at least 3 µs for each byte, and answers a whole burst with the size of its largest piece.'''

    def connection_made(self, transport):
        self.transport, self.sizes = transport, []

    def data_received(self, data):
        time.sleep(3e-6 * len(data))
        self.sizes.append(len(data))
        if sum(self.sizes) == {len(BURST)}:
            self.transport.write(b"%d" % max(self.sizes))
            self.transport.close()

class Rows(VpcService, connects_to_pods=False):
    offset = 3

    def listeners(self):
        return Listener(Protocol.TCP, 7000, protocol_factory=Slow), Listener(Protocol.TCP, 7001, self.fetch)

    async def fetch(self, reader, writer):
        await asyncio.get_running_loop().create_connection(Slow, "{UPSTREAM}", 7000)
"""


def largest_piece(connection):
    connection.settimeout(60)
    connection.sendall(BURST)
    return int(connection.recv(100))


def test_bursts_are_rationed_and_their_time_counts_for_the_vpc(tmp_path):
    (tmp_path / "rows.py").write_text(SERVICE)
    with real_worker(tmp_path, f"--service={tmp_path}/rows.py:Rows") as worker:
        address = "10.80.0.3"
        with worker.pod_socket() as pod:
            pod.connect((address, 7000))
            assert largest_piece(pod) <= 13 * 1024

        listener = worker.in_upstream(lambda: socket.create_server((UPSTREAM, 7000)))
        with listener, worker.pod_socket() as pod:
            listener.settimeout(60)
            pod.connect((address, 7001))
            with listener.accept()[0] as upstream:
                assert largest_piece(upstream) <= 13 * 1024

        text = scrape(worker.lab)

    # Each burst has taken 0.6 s. Only a short last portion may be untimed.
    assert total(text, "worker_busy_seconds_total", worker=f"{tmp_path}/rows.py", vpc="shop") > 1.1
