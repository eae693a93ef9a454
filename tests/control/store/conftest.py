"""A store in memory, and a client of it over a unix socket. Both must behave alike."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from juneau.control.api.resources import Vpc
from juneau.control.store.api_requests import SocketConnection
from juneau.control.store.client import ApiStore
from juneau.control.store.embedded import EmbeddedStore
from juneau.control.store.interface import Store
from juneau.control.store.server import ApiServer

HISTORY = 50


def admit(objects, new, old, warnings=None):
    """Refuse Vpcs with the label `refuse`, and add a label to new ones."""
    checked = new or old
    if "refuse" in checked.metadata.labels:
        raise ValueError(f"{checked} has the label refuse (remove it)")
    if isinstance(new, Vpc) and old is None:
        labels = new.metadata.labels | {"admitted": "yes"}
        return new.model_copy(update={"metadata": new.metadata.model_copy(update={"labels": labels})})
    return new


@pytest.fixture
def embedded() -> EmbeddedStore:
    return EmbeddedStore(admit, history=HISTORY)


@pytest.fixture
async def socket(embedded: EmbeddedStore, tmp_path: Path) -> AsyncIterator[Path]:
    server, path = ApiServer(embedded), tmp_path / "api.sock"
    await server.start(path)
    yield path
    await server.stop()


@pytest.fixture
async def client(socket: Path) -> AsyncIterator[ApiStore]:
    async with ApiStore(SocketConnection(socket)) as client:
        yield client


@pytest.fixture(params=["embedded", "client"])
def store(request: pytest.FixtureRequest) -> Store:
    return request.getfixturevalue(request.param)
