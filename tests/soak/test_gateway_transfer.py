"""Two VPCs with one address and port each send 1 GB to an external server, and get 1 GB back."""

import pytest

from tests.lab.gateway_lab import NARROW, NODE, PUBLIC, both_at_once, world_with

pytestmark = [pytest.mark.soak, pytest.mark.root]


def test_a_gigabyte_each_way_arrives_unchanged_also_with_a_smaller_mtu(tmp_path):
    with world_with(tmp_path) as world:
        for address in (PUBLIC, NARROW):
            assert [source for source, _ in both_at_once(world, address, 1 << 30)] == [NODE, NODE]
