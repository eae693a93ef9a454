"""Who gets the node's lock after the successor has crashed. tests/lab/test_handover.py has whole daemons."""

import asyncio
import os
import socket

import pytest

from juneau.node.process import node_lock
from juneau.node.process.announcement import Announcement
from tests.timing.waiting import until


@pytest.mark.parametrize("is_leaving", [False, True])
async def test_a_daemon_that_is_about_to_exit_leaves_it_to_the_respawned_one(
    tmp_path, monkeypatch, is_leaving
):
    monkeypatch.setattr(node_lock.tap, "claim_device", lambda name: os.open(os.devnull, os.O_RDONLY))
    monkeypatch.setattr(node_lock, "_LEAVING_DELAY_S", 3600)
    lock = node_lock.NodeLock("tap", tmp_path / "control")
    lock._successor, crashed = socket.socketpair()
    if is_leaving:
        lock.leave()
    crashed.close()
    standing_by = asyncio.create_task(lock.stand_by())
    await asyncio.sleep(0)
    assert lock.is_held != is_leaving
    monkeypatch.setattr(node_lock, "_LEAVING_DELAY_S", 0)
    await standing_by
    assert lock.is_held
    os.close(lock._fd)
    lock._listener.close()


async def test_a_daemon_that_stands_by_hears_when_the_services_of_its_successor_answer(tmp_path, monkeypatch):
    lock = node_lock.NodeLock("tap", tmp_path / "control")
    monkeypatch.setattr(lock, "try_acquire", lambda: False)
    lock._successor, link = socket.socketpair(type=socket.SOCK_SEQPACKET)
    with lock._successor, link:
        standing_by = asyncio.create_task(lock.stand_by())
        await asyncio.sleep(0)
        assert lock.replaced_at is None
        link.send(node_lock._SERVING)
        await until(lambda: lock.replaced_at is not None)
        link.send(node_lock._LEAVING)
        await standing_by


def test_a_daemon_expects_a_successor_only_while_another_one_is_starting(tmp_path, monkeypatch):
    monkeypatch.setattr(node_lock.tap, "claim_device", lambda name: os.open(os.devnull, os.O_RDONLY))
    control = tmp_path / "control"
    own = Announcement(control)
    of_respawning_parent = os.dup(own._fd)
    lock = node_lock.NodeLock("tap", control, has_handovers=True, announcement=own)
    lock.acquire(0)
    assert not lock.expects_successor

    successor = Announcement(control)
    assert lock.expects_successor

    os.close(successor._fd)  # as when it is killed
    assert not lock.expects_successor

    os.close(of_respawning_parent)
    os.close(lock._fd)
    lock._listener.close()
