"""Options of `juneau webhook`."""

from __future__ import annotations

import asyncio
from unittest.mock import AsyncMock

import pytest

from juneau.cli import controller


@pytest.mark.parametrize(("given", "used"), [("", "busybox:1.37"), ("own:1", "own:1")])
def test_operators_choose_the_image_of_the_init_container(
    monkeypatch: pytest.MonkeyPatch, given: str, used: str
):
    run = AsyncMock()
    monkeypatch.setattr("juneau.control.webhooks.server.run", run)
    monkeypatch.setattr(controller, "_run", asyncio.run)
    controller.webhook(init_image=given)
    assert run.call_args.args[1].init_image == used
