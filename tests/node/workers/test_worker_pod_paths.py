"""A worker may read a Pod's first frames before the message with its identity."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace

from juneau.model.pod_identity import PodIdentity
from juneau.packetplane.bpf import abi
from juneau.packetplane.io.dispatcher import Dispatcher
from juneau.worker.process.process import MOST_DEFERRED_BYTES, PodPaths
from tests.node.node_fakes import view_of

POD = PodIdentity("shop", "db-0", "uid-1", "db", "node")


class Worker:
    def __init__(self):
        self.delivered, self.barriers, self.drops = [], [], Counter()
        self.dispatcher = Dispatcher(lambda vpc_id: self, self.drops, vnet_header=False)
        self.paths = PodPaths(self.dispatcher, lambda: view_of(1), self.barriers.append)

    def read(self, ifindex, mark=0):
        frame = abi.Stamp(abi.STAMP_TAG, 2, abi.STAMP_TAG, ifindex).pack() + bytes([8, 0, mark])
        self.dispatcher.read_one(lambda: frame.ljust(1024))

    def receive(self, packet, path, now, csum_ok=False):
        self.delivered.append((packet[0], path))

    def settle(self): ...

    def seen(self):
        return [(mark, path.pod) for mark, path in self.delivered]


def test_frames_wait_for_the_identity_in_their_order():
    worker = Worker()
    worker.read(5, 1)
    worker.read(5, 2)
    assert (worker.seen(), worker.barriers) == ([], [5])
    worker.paths.identify(5, POD)
    worker.read(5, 3)
    worker.paths.release(5)
    assert (worker.seen(), worker.drops) == ([(1, POD), (2, POD), (3, POD)], {})


def test_an_interface_that_the_daemon_does_not_know_has_no_pod():
    worker = Worker()
    worker.read(5)
    worker.paths.release(5)
    assert worker.seen() == [(0, None)]


def test_a_reused_ifindex_does_not_change_the_sender_of_earlier_packets():
    worker, successor = Worker(), replace(POD, uid="uid-2")
    worker.paths.identify(5, POD)
    worker.read(5, 1)
    worker.paths.identify(5, None)
    worker.paths.identify(5, successor)  # the message that the old path is gone may come later
    worker.paths.remove(5)
    worker.read(5, 2)
    assert (worker.seen(), worker.barriers) == ([(1, POD), (2, successor)], [])


def test_each_interface_has_a_quota_of_deferred_frames():
    worker = Worker()
    for _ in range(MOST_DEFERRED_BYTES // 1024 + 3):
        worker.read(5)
    worker.read(6)
    worker.paths.identify(6, POD)
    assert (worker.seen(), worker.drops) == ([(0, POD)], {"rx.unknown_nic": 3})
