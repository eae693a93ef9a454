"""A Vpc's denials cannot evict the records of another."""

import time

import pytest

from juneau.model.ids import TenantId
from juneau.packetplane.bpf import prog_load
from juneau.packetplane.flows.denials import read_denials
from tests.packetplane.plane_harness import world
from tests.packetplane.plane_policies import DENY_EGRESS, UDP, Policies, frame_to, send, transport

pytestmark = pytest.mark.root

BURST, PER_SECOND = 512, 16
"""As in network_policy_rules.h."""
SCANNED = 6_000
"""More than the map holds."""


def test_a_port_scan_adds_records_only_within_the_quota_of_its_vpc():
    with world() as made:
        scanner, quiet = (
            made.pod(made.subnet(TenantId(vpc, vpc * 10), "10.80.0.1/24"), "10.80.0.10") for vpc in (7, 8)
        )
        made.apply()
        policies = Policies(made)
        policies.pod(scanner, {})
        policies.pod(quiet, {})
        policies.put(DENY_EGRESS)

        def frame(pod, port):
            return frame_to(pod, "10.80.0.1", UDP, transport(UDP, 40_000, port))

        assert send(made, quiet, frame(quiet, 1)) == "policy_egress"
        start = time.monotonic()
        for port in range(1, SCANNED):
            prog_load.run(made.plane._program.fd, frame(scanner, port), scanner.nic.ifindex)
        assert made.counts()["policy_egress"] == SCANNED
        refilled = PER_SECOND * (time.monotonic() - start)
        assert send(made, quiet, frame(quiet, 2)) == "policy_egress"
        found = read_denials(made.settings)
        assert [each.port for each in found if each.ifindex == quiet.nic.ifindex] == [2, 1]
        assert BURST <= len(found) - 2 <= BURST + refilled + 1
