"""A manifest with a field of the Go project is refused, and the refusal names our field."""

from __future__ import annotations

import asyncio

import pytest
import yaml
from typer.testing import CliRunner

from juneau.cli.main import app
from juneau.control.api.manifest.go_project_fields import GO_PROJECT_FIELDS, find_field_in
from tests.control.installed import Installed
from tests.control.kubernetes_cluster import KubernetesCluster
from tests.docs.doc_blocks import ROOT
from tests.manifests.manifest_text import ours

BOTH_VPCS = "(name both Vpcs in spec.vpcs, as in [shop, bank])"
NO_ATTACHMENT = "(remove it: a route without the field attachment drops its packets)"
EGRESS_ADDRESS = "(remove it: packets leave with the address of the Pod's node, or with spec.egressAddress)"

PEERING = ours("VpcPeering", "a", "{requester: {vpc: blue}, accepter: {vpc: green}}")
PEERING_WITH_BOTH_FORMS = ours("VpcPeering", "a", "{vpcs: [blue, green], accepter: {vpc: green}}")
TABLE = ours(
    "TransitGatewayRouteTable",
    "a",
    "{transitGateway: hub, routes: [{dst: 10.1.0.0/24}, {dst: 10.2.0.0/24, blackhole: true}]}",
)
GATEWAY = ours("NATGateway", "a", "{vpc: blue, externalNetwork: outside}")


@pytest.mark.parametrize(
    ("manifest", "refusal"),
    [
        (PEERING, f"VpcPeering a: spec.requester: unknown field {BOTH_VPCS}"),
        (PEERING, f"VpcPeering a: spec.accepter: unknown field {BOTH_VPCS}"),
        (TABLE, f"TransitGatewayRouteTable a: spec.routes.1.blackhole: unknown field {NO_ATTACHMENT}"),
        (GATEWAY, f"NATGateway a: spec.externalNetwork: unknown field {EGRESS_ADDRESS}"),
        (
            ours("DNSZone", "a", "{vpc: blue, domain: a.internal, externalNetwork: outside}"),
            "DNSZone a: spec.externalNetwork: unknown field (known: vpc, domain)",
        ),
    ],
    ids=["requester", "accepter", "blackhole", "externalNetwork", "the same name in another kind"],
)
@pytest.mark.parametrize("command", ["validate", "validate --cluster", "apply"])
def test_our_commands_name_our_field(command, manifest, refusal, tmp_path, monkeypatch):
    monkeypatch.setenv("JUNEAU_STATE_DIR", str(tmp_path))  # `apply` reads its files before it needs a lab
    file = tmp_path / "a.yaml"
    file.write_text(manifest)

    done = CliRunner().invoke(app, [*command.split(), "-f", str(file)], catch_exceptions=False)

    assert done.exit_code == 2
    assert refusal in done.stderr


@pytest.mark.parametrize(
    ("received", "path"),
    [
        (yaml.safe_load(TABLE), "spec.routes.blackhole"),
        (yaml.safe_load(TABLE.replace("true", "false")), "spec.routes.blackhole"),
        (yaml.safe_load(TABLE.replace(", blackhole: true", "")), None),
        (yaml.safe_load(TABLE.replace("TransitGatewayRouteTable", "RouteTable")), None),
        # The mutating webhook gets an object before the API server has checked its types.
        ({"kind": "TransitGatewayRouteTable", "spec": {"routes": ["blackhole", None, [1]]}}, None),
        ({"kind": "TransitGatewayRouteTable", "spec": "routes"}, None),
    ],
)
def test_the_webhook_finds_a_field_in_any_item_of_a_list(received, path):
    found = find_field_in(received)
    assert (found.path if found else None) == path


@pytest.mark.api
async def test_a_cluster_names_our_field_whatever_validation_the_client_asks_for(installed: Installed):
    refusals = {
        PEERING: "spec.vpcs",
        PEERING_WITH_BOTH_FORMS: f"not supported {BOTH_VPCS}",
        TABLE: f"not supported {NO_ATTACHMENT}",
        GATEWAY: f"not supported {EGRESS_ADDRESS}",
    }
    async with KubernetesCluster(installed):
        for manifest, refusal in refusals.items():
            for option in ("--validate=strict", "--validate=ignore", "--server-side"):
                arguments = ("apply", "--dry-run=server", option, "-f", "-")
                # In a thread, because the webhooks run in this one.
                done = await asyncio.to_thread(
                    installed.plane.kubectl, *arguments, text=manifest, check=False
                )
                assert done.returncode != 0, done.stdout
                assert refusal in done.stdout


def test_the_manual_lists_each_field():
    page = (ROOT / "docs/reference/networks.md").read_text()
    section = page.partition("## Differences from the Go project\n")[2].partition("\n## ")[0]
    for field in GO_PROJECT_FIELDS:
        name = field.path.rpartition(".")[2]
        assert f"`{name}`" in section
