"""Each admission rule with kubectl, on a real API server: one change is refused, and a similar one is not."""

from __future__ import annotations

import asyncio
import json
import os
from collections.abc import AsyncIterator

import pytest
import pytest_asyncio

from juneau.control.api.resources import creation_order
from tests.control.admission_cases import CASES
from tests.control.admission_kit import INSTALLATION, parse
from tests.control.installed import Installed
from tests.control.kubernetes_cluster import KubernetesCluster, complete
from tests.manifests.manifest_text import vpc

pytestmark = [pytest.mark.api, pytest.mark.asyncio(loop_scope="module")]

# test_admission.py checks every case without an API server, so CI repeats only every eighth.
CASE_NAMES = list(CASES)[::8] if os.environ.get("JUNEAU_API_SAMPLE") else list(CASES)

ELSEWHERE = ("cannot be changed", "is invalid")
"""What the API server says itself, because the rule is also in the CRD. Or the controllers have made the
object before, so that another rule refuses the change."""


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def with_webhooks(installed: Installed) -> AsyncIterator[KubernetesCluster]:
    async with KubernetesCluster(installed, services=INSTALLATION.services) as cluster:
        yield cluster


@pytest_asyncio.fixture(loop_scope="module")
async def cluster(with_webhooks: KubernetesCluster) -> AsyncIterator[KubernetesCluster]:
    await with_webhooks.start()
    yield with_webhooks
    await with_webhooks.stop()
    await with_webhooks.clean()


async def test_kubectl_warns_about_host_bits(cluster: KubernetesCluster, installed: Installed):
    """The CRD allows none, but the webhook clears them before its rules are checked."""
    text = vpc("blue", "{endpointPool: {cidrs: [10.80.0.5/24]}}")
    arguments = ("apply", "--dry-run=server", "-o", "jsonpath={.spec.endpointPool.cidrs[0]}", "-f", "-")
    done = await asyncio.to_thread(installed.plane.kubectl, *arguments, text=text)
    warning, cidr = done.stdout.splitlines()
    cause = "10.80.0.5/24 is stored as 10.80.0.0/24"
    assert (warning, cidr) == (f"Warning: Vpc blue: spec.endpointPool.cidrs.0: {cause}", "10.80.0.0/24")


IN_USE = "pool, removed while in use"
"""Here the VpcEndpoint has an address, so another rule refuses the change that is allowed without one."""


@pytest.mark.parametrize("name", CASE_NAMES)
async def test_kubectl_says_why_a_change_is_refused(
    cluster: KubernetesCluster, installed: Installed, name: str
):
    case = CASES[name]
    for resource in sorted(parse(*case.given), key=creation_order):
        if resource.is_deleted:
            await cluster.write(
                resource.with_metadata(finalizers=("example.org/wait",), deletion_timestamp=None)
            )
            await cluster.store.delete(type(resource), resource.name, resource.namespace)
        else:
            await cluster.write(resource)
    await cluster.settled()

    changes = [
        complete(each).to_json() for document in (case.refused, case.allowed) for each in parse(document)
    ]
    text = json.dumps({"apiVersion": "v1", "kind": "List", "items": changes})
    arguments = ("apply", "--dry-run=server", "-f", "-")
    # In a thread, because the webhooks run in this one.
    done = await asyncio.to_thread(installed.plane.kubectl, *arguments, text=text, check=False)
    waits = "there is no" in case.why and not case.why.startswith("Pod ")
    assert done.stdout.count("(server dry run)") == (name != IN_USE) + waits, done.stdout
    assert not waits or "Warning: " + case.why.partition(" (")[0] in done.stdout, done.stdout
    cause = case.why.partition(" (")[0]  # the hint may name objects that the controllers have made
    assert cause in done.stdout or any(text in done.stdout for text in ELSEWHERE), done.stdout
