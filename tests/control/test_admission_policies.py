"""The chart's ValidatingAdmissionPolicies. test_oldest_kubernetes.py makes the same requests."""

from __future__ import annotations

from collections.abc import AsyncIterator

import pytest
import yaml

from e2e.control_plane import ControlPlane
from tests.control.installed import DEPLOY, Installed
from tests.control.kubernetes_cluster import KubernetesCluster
from tests.control.policy_attempts import check_roles, check_tenants


@pytest.fixture
async def plane(installed: Installed) -> AsyncIterator[ControlPlane]:
    async with KubernetesCluster(installed) as cluster:
        cluster.admits = False
        yield installed.plane


@pytest.mark.api
async def test_our_accounts_write_only_the_fields_that_they_need(plane: ControlPlane):
    await check_roles(plane)


@pytest.mark.api
async def test_a_tenant_cannot_make_the_api_server_or_the_kubelet_dial_its_address(plane: ControlPlane):
    await check_tenants(plane)


def test_the_policy_for_metadata_covers_every_rbac_write_permission():
    """Except for the Lease in juneau-system. The status of a custom resource ignores metadata."""

    def documents(name):
        return yaml.safe_load_all((DEPLOY / "chart/templates" / name).read_text())

    def rights(rules, field, operations):
        return {
            (group, resource, operations[verb])
            for rule in rules
            for group in rule["apiGroups"]
            for resource in rule["resources"]
            for verb in rule[field]
            if verb in operations and group not in ("juneau.loutres.me", "coordination.k8s.io")
        }

    granted = [rule for role in documents("rbac.yaml") for rule in role.get("rules", ())]
    matched = [
        rule
        for each in documents("role-policies.yaml")
        if each["metadata"]["name"] in ("juneau-metadata", "juneau-node-pod")  # the second allows no change
        for rule in each["spec"].get("matchConstraints", {}).get("resourceRules", ())
    ]
    assert rights(granted, "verbs", {"create": "CREATE", "update": "UPDATE", "patch": "UPDATE"}) == rights(
        matched, "operations", {"CREATE": "CREATE", "UPDATE": "UPDATE"}
    )
