"""What a node does when a map is full, or nearly."""

from __future__ import annotations

import pytest

from bench.scale.fake_kernel import new_plane
from juneau.packetplane import PlaneError
from tests.node.node_fakes import Three, node_of, view_of


async def test_a_nearly_full_map_is_reported_once(maps, caplog):
    async with node_of(new_plane(maps, subnet_map=10), Three(), 8) as node:
        assert not caplog.text
        for _ in range(2):
            await node.sync(view_of(9), [])
    assert caplog.text.count("subnet_map needs 9 of its 10 entries") == 1


async def test_what_does_not_fit_fails_no_other_object(maps):
    """Most changes of a resource leave its object as it was."""
    async with node_of(new_plane(maps, subnet_map=2), Three(), 2) as node:
        subnets = view_of(3).subnets
        for _ in range(2):
            with pytest.raises(PlaneError, match="write subnet_map"):
                await node.put(subnets["s2"])
            await node.put(subnets["s0"])
