"""examples/shop/README.md under tenancy.strict, on a real API server. tests/e2e sends its requests."""

from __future__ import annotations

import asyncio
import os
import re
import subprocess
from contextlib import AsyncExitStack

import pytest

from juneau.control.api.resources import NATGateway, Pod, RouteTable, Subnet
from juneau.model.tenant_trust import Tenancy
from tests.control.kubernetes_cluster import KubernetesCluster
from tests.control.strict_tenancy import with_policy
from tests.docs.doc_blocks import ROOT, block
from tests.timing.waiting import until

pytestmark = pytest.mark.api

PAGE = "examples/shop/README.md"


async def follow(installed, marker):
    """Run the commands after this marker, and return their output. Without nodes, no VpcEndpoint is ready."""
    script = re.sub(r"kubectl wait .* vpcendpoint/.*", "", block(PAGE, marker, "sh"))
    path = f"{os.environ['KUBEBUILDER_ASSETS']}:{os.environ['PATH']}"
    given = {"PATH": path, "KUBECONFIG": str(installed.plane.admin), "URL": "http://198.51.100.10/"}
    done = await asyncio.to_thread(
        subprocess.run, ["bash", "-euc", script], cwd=ROOT, env=os.environ | given,
        stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, timeout=200, check=False,
    )  # fmt: skip
    assert done.returncode == 0, done.stdout
    return done.stdout


async def test_tenants_with_the_pages_role_and_allowed_servers_can_apply_the_example(installed):
    servers = tuple(re.findall(r"allowedServers=\{(.*)}", block(PAGE, "strict", "sh")))
    async with AsyncExitStack() as stack:
        cluster = KubernetesCluster(installed, tenancy=Tenancy(strict=True, servers=servers))
        await stack.enter_async_context(cluster)
        await cluster.start()
        stack.push_async_callback(cluster.stop)
        await cluster.settled()
        await with_policy(installed, stack)
        stack.push_async_callback(follow, installed, "remove")
        assert "Warning" not in await follow(installed, "operator") + await follow(installed, "tenants")
        await cluster.settled()
        for tenant in ("north", "south"):
            assert cluster.state(NATGateway, tenant).status == "True"
            table = cluster.get(RouteTable, cluster.get(Subnet, tenant).spec.route_table)
            assert (table.status.routes[-1].via.nat_gateway, table.status.routes[-1].state) == (
                tenant,
                "Active",
            )
        live = cluster.manager.informer.objects
        await until(lambda: {"north", "south"} <= {pod.subnet for pod in live.all(Pod)})
