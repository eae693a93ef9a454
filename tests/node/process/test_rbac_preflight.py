"""The check of its RBAC permissions that `juneau node` makes at its start."""

from __future__ import annotations

import logging
from typing import Any, cast

import pytest

from juneau.control.store.interface import Refused, StoreError, Unavailable
from juneau.node.process.run import check_permissions


class Answers:
    """A connection whose requests all end with the same error."""

    def __init__(self, error: StoreError) -> None:
        self.error = error

    async def request(self, method: str, path: str, body: Any, *, query: dict[str, str]) -> None:
        assert (method, query) == ("POST", {"dryRun": "All"})
        assert body["spec"]["nodeName"] == "n1"
        raise self.error


async def test_the_api_server_denies_this_node():
    with pytest.raises(StoreError, match=r"run as node n1: not yours .*--name"):
        await check_permissions(cast(Any, Answers(Refused("not yours"))), "n1")


async def test_a_node_starts_without_the_api_server(caplog: pytest.LogCaptureFixture):
    with caplog.at_level(logging.WARNING):
        await check_permissions(cast(Any, Answers(Unavailable("nobody answers"))), "n1")
    assert caplog.messages == ["nobody answers"]
