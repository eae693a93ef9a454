"""Kubernetes' own conformance tests for networking."""

from __future__ import annotations

from pathlib import Path
from typing import Final

import pytest

from e2e.cluster.client import Client
from tests.e2e import kubernetes_suite

pytestmark = [pytest.mark.cluster, pytest.mark.conformance]

COUNT: Final = 47
"""In Kubernetes 1.37."""
DOCUMENT: Final = Path(__file__).parents[2] / "docs/design/testing.md"
FOCUS: Final = r"\[sig-network\].*\[Conformance\]"

NOT_IN_A_VPC: Final = (
    "should provide DNS for",
    "should provide /etc/hosts entries",
    "should resolve DNS of partial qualified names",
    "should proxy through a service and a pod",
    "A set of valid responses are returned for both pod and service",
    "node-pod communication",
    "same hostPort",
)
"""Tests that cannot pass there. docs/design/testing.md says why."""
IN_A_VPC: Final = 34
SINCE_1_33: Final = ("should support IPAddress API operations", "should support ServiceCIDR API operations")


@pytest.mark.timeout(1500)
def test_conformance(juneau: Client, tmp_path: Path) -> None:
    """juneau is installed, and does not disturb ordinary Pods."""
    too_new = SINCE_1_33 if juneau.version < (1, 33) else ()
    states = kubernetes_suite.run(juneau, tmp_path, FOCUS, too_new)
    assert {name: state for name, state in states.items() if state != "passed"} == {}
    assert len(states) == COUNT - len(too_new)


@pytest.mark.timeout(1500)
def test_conformance_in_a_vpc(juneau: Client, tmp_path: Path) -> None:
    """The Pods and Services of the tests are in a VPC with Service routing and node ports."""
    assert [name for name in NOT_IN_A_VPC if name not in DOCUMENT.read_text()] == []
    service = {"consume": True, "provider": {"natSourceSubnet": "conformance", "nodePorts": True}}
    with kubernetes_suite.in_a_vpc(juneau, "conformance", "10.81.0.0/16", service=service):
        states = kubernetes_suite.run(juneau, tmp_path, FOCUS, NOT_IN_A_VPC)
    assert {name: state for name, state in states.items() if state != "passed"} == {}
    assert len(states) == IN_A_VPC
