"""The controller writes `status.vpcUID`. tests/node/sync/test_reused_names_and_ids.py shows its use."""

import pytest

from juneau.control.api.resources import RouteTable, Subnet, Vpc
from juneau.control.store.interface import StoreError
from tests.control.cluster import Cluster
from tests.manifests.manifest_text import subnet, vpc


@pytest.mark.parametrize("earlier", ["", "from-a-backup"])
async def test_a_missing_or_restored_uid_is_corrected(cluster, earlier):
    await cluster.apply(vpc("shop"), subnet("shop", "shop"))
    uid = cluster.get(Vpc, "shop").metadata.uid
    for kind in (Subnet, RouteTable):
        assert cluster.get(kind, "default").status.vpc_uid == ""
        stored = cluster.get(kind, "shop")
        assert stored.status.vpc_uid == uid

        status = stored.status.model_copy(update={"vpc_uid": earlier})
        await cluster.store.update_status(stored.model_copy(update={"status": status}))
        await cluster.settled()
        assert cluster.get(kind, "shop").status.vpc_uid == uid


async def test_a_vpc_gets_ready_with_crds_that_lack_the_field(caplog):
    cluster = Cluster()
    apply_status = cluster.store.apply_status

    async def refuse_the_field(resource, manager):
        if "vpcUID" in resource.to_json().get("status", {}):
            raise StoreError(
                "failed to create typed patch object: .status.vpcUID: field not declared in schema"
            )
        return await apply_status(resource, manager)

    cluster.store.apply_status = refuse_the_field
    await cluster.start()
    try:
        await cluster.apply(vpc("shop"), subnet("shop", "shop"))
        assert [cluster.state(kind, "shop").status for kind in (Vpc, Subnet, RouteTable)] == ["True"] * 3
        assert "update the CRDs" in caplog.text
    finally:
        await cluster.stop()
