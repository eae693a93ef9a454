"""Network namespaces with names: labs that start and stop at the same time."""

from __future__ import annotations

import fcntl
import os
import secrets
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor, wait

import pytest

from juneau.lab.network import namespaces

pytestmark = pytest.mark.root


@pytest.fixture
def names() -> Iterator[list[str]]:
    found = [f"t{secrets.token_hex(4)}" for _ in range(2)]
    yield found
    assert [namespaces.remove(name) for name in found] == [True, True]


def test_the_netns_directory_stays_mounted_while_another_lab_uses_it(names: list[str]):
    namespaces.create(names[0])
    folder = os.open(namespaces.FOLDER, os.O_RDONLY)
    fcntl.flock(folder, fcntl.LOCK_EX)  # as another lab does, or `ip netns add`
    with ThreadPoolExecutor() as pool:
        steps = [pool.submit(namespaces.create, names[1]), pool.submit(namespaces.release_directory)]
        assert not wait(steps, timeout=0.2).done
        os.close(folder)
    assert [step.result() for step in steps] == [None, None]
