"""A tenant that the chart of 0.9.0 has installed goes through the changes of docs/operate/tenants.md."""

import re

import pytest

from juneau.control.api.resources import DNSZone, Namespace, NATGateway, Pod, RouteTable, Subnet, Vpc
from juneau.model.tenant_trust import Tenancy
from tests.control.kubernetes_cluster import KubernetesCluster
from tests.control.tenant_operator import Operator, guide
from tests.manifests.manifest_text import ours, plain_service, pod

pytestmark = pytest.mark.api

FIRST_CHART = "bee1100f1b3d04833d1f30f73c23c52ab7616a1b:deploy/tenant"  # 0.9.0
LAST_CHART_WITHOUT_TABLE = "7bbc935b:deploy/tenant"  # 0.12.0
UPGRADE = "helm upgrade ada deploy/tenant -n juneau-tenants --reuse-values"
INSTALL_BOB = "helm install bob deploy/tenant -n juneau-tenants --set routed.cidr=100.80.2.0/24,quota=null"


@pytest.fixture
async def cluster(installed):
    async with KubernetesCluster(installed, tenancy=Tenancy(strict=True)) as cluster:
        await cluster.start()
        yield cluster
        await cluster.stop()


@pytest.mark.parametrize("helm_version", [3, 4])
async def test_a_tenant_is_revoked_grown_and_removed(cluster, installed, tmp_path, helm_version):
    operator = Operator(installed.plane.admin, helm_version)
    await operator.run(f"""
        git archive {FIRST_CHART} | tar -x -C {tmp_path}
        helm install ada {tmp_path} -n juneau-tenants --create-namespace --set 'users={{dev}}'
    """)
    await cluster.write(plain_service(operator.ada))

    await revoke_by_label(operator)
    await revoke_with_a_second_namespace(operator)
    await revoke_without_helm(operator)
    await add_and_remove_fields(operator, cluster)
    await adopt_a_namespace(operator)
    await add_a_routed_subnet(operator, cluster)

    # No command has lost an earlier value.
    values = await operator.run("helm get values ada -n juneau-tenants -o json")
    assert '"users":["dev"]' in values
    assert '"pods":200' in values

    await remove_the_routed_subnet(operator, cluster)
    await uninstall(operator, cluster)


@pytest.mark.parametrize("helm_version", [3, 4])
async def test_a_tenant_on_the_main_table_keeps_its_routes(cluster, installed, tmp_path, helm_version):
    operator = Operator(installed.plane.admin, helm_version)
    blackhole = '[{"dst": "192.0.2.0/24", "via": {"type": "blackhole"}}]'

    async def table_in_use():
        await cluster.settled()
        subnet = await cluster.store.get(Subnet, operator.ada)
        table = await cluster.store.get(RouteTable, subnet.spec.route_table or operator.ada)
        return table.status.table_id, {route.via.type for route in table.status.routes}

    await operator.run(f"""
        git archive {LAST_CHART_WITHOUT_TABLE} | tar -x -C {tmp_path}
        helm install ada {tmp_path} -n juneau-tenants --create-namespace
    """)
    await cluster.settled()
    await operator.run(
        f"""kubectl patch routetable ada --type=merge -p '{{"spec": {{"routes": {blackhole}}}}}'"""
    )
    main_id, types = await table_in_use()
    assert types == {"connected", "service", "blackhole"}

    await operator.run(UPGRADE)
    assert await table_in_use() == (main_id, types)
    # The table that the Subnet will switch to already leads to the Services.
    waiting = (await cluster.store.get(RouteTable, f"{operator.ada}-routes")).status
    assert {route.via.type for route in waiting.routes} == {"connected", "service"}

    egress = f"{UPGRADE} --set egress.enabled=true"
    assert "would lose the route to 192.0.2.0/24" in await operator.run(egress, fails=True)
    await operator.run(f"{egress} --set-json 'routes={blackhole}'")
    assert await table_in_use() == (waiting.table_id, types | {"natGateway"})

    await operator.run(f"{UPGRADE} --set egress.enabled=false --set-json 'routes=[]'")
    assert await table_in_use() == (main_id, types)
    assert (await cluster.store.get(RouteTable, f"{operator.ada}-routes")).status.table_id == waiting.table_id


async def test_no_foreign_object_is_taken_over(cluster, installed):
    """Flux takes ownership by default. The oldest supported Helm has no flag for that."""
    operator = Operator(installed.plane.admin, 4)
    install = "helm install bob deploy/tenant -n juneau-tenants --create-namespace --take-ownership"
    await operator.run("kubectl create namespace bob")
    assert "Namespace bob exists, and is not a part" in await operator.run(install, fails=True)

    await operator.run(f"{guide('adopt')}kubectl create quota tenant -n bob")
    assert "ResourceQuota tenant exists, and is not a part" in await operator.run(install, fails=True)

    await operator.run(f"kubectl delete quota tenant -n bob\n{install}")
    await operator.run(f"kubectl create -f - <<END\n{ours('NATGateway', 'bob', '{vpc: bob}')}\nEND")
    egress = f"{UPGRADE.replace('ada', 'bob')} --take-ownership --set egress.enabled=true"
    assert "NATGateway bob exists, and is not a part" in await operator.run(egress, fails=True)


async def test_helm_waits_for_objects_that_no_controller_has_seen(installed):
    operator = Operator(installed.plane.admin, 4)
    async with KubernetesCluster(installed):
        install = "helm install cyd deploy/tenant -n juneau-tenants --create-namespace --wait --timeout 3s"
        assert "Subnet//cyd not ready" in await operator.run(install, fails=True)


async def revoke_by_label(operator):
    await operator.run("kubectl label namespace ada juneau.loutres.me/subnet=Revoked --overwrite")
    assert "Tenant ada is revoked" in await operator.run(f"{UPGRADE} --set quota.pods=110")
    await operator.expect_for_new_pod("ada", "is Revoked")

    force = " --force-conflicts" if operator.helm_version == 4 else ""
    for slip in "revoked", "adaa":
        await operator.run(f"kubectl label namespace ada juneau.loutres.me/subnet={slip} --overwrite")
        assert "Tenant ada is revoked" in await operator.run(UPGRADE + force)
        await operator.expect_for_new_pod("ada", "is Revoked")

    restore = guide("restore").strip() + force
    assert "has its access back" in await operator.run(restore)
    await operator.expect_for_new_pod("ada", "in ada.")


async def revoke_with_a_second_namespace(operator):
    await operator.run(guide("namespace"))
    await operator.expect_for_new_pod("ada-ci", "in ada.")

    await operator.run(guide("revoke") + guide("more"))
    await operator.expect_for_new_pod("ada", "is Revoked")
    await operator.expect_for_new_pod("ada-ci", "may not use Vpc ada")

    await operator.run(guide("restore"))
    await operator.expect_for_new_pod("ada", "in ada.")
    await operator.expect_for_new_pod("ada-ci", "in ada.")


async def revoke_without_helm(operator):
    await operator.run(guide("revoke with kubectl"))
    for _ in range(2):  # an upgrade must not undo it
        await operator.expect_for_new_pod("ada", "is Revoked")
        await operator.expect_for_new_pod("ada-ci", "may not use Vpc ada")
        await operator.run(guide("revoke"))

    restore = guide("restore").strip()
    if operator.helm_version == 4:
        restore += " --force-conflicts"
    await operator.run(restore)
    await operator.run(guide("restore with kubectl"))
    await operator.expect_for_new_pod("ada", "in ada.")
    await operator.expect_for_new_pod("ada-ci", "in ada.")

    await operator.run(guide("narrow"))
    await operator.expect_for_new_pod("ada-ci", "may not use Vpc ada")


async def add_and_remove_fields(operator, cluster):
    async def spec(kind):
        return (await cluster.store.get(kind, operator.ada)).to_json()["spec"]

    assert (await spec(Vpc))["virtualServices"] == {"ntp": {"enabled": True}}
    await operator.run("""
        helm upgrade ada deploy/tenant -n juneau-tenants --reset-then-reuse-values \
          --set vpcSpec.virtualServices=null,subnetSpec.virtualServices.ntp.enabled=true \
          --set egress.enabled=true --set-json 'natGatewaySpec.allowedDomains=[]' \
          --set-json 'limitRange=[{"type": "Container", "defaultRequest": {"cpu": "70m"}}]'
    """)
    assert not (await spec(Vpc)).get("virtualServices")
    assert (await spec(Subnet))["virtualServices"] == {"ntp": {"enabled": True}}
    assert (await spec(NATGateway))["allowedDomains"] == []
    assert "cpu: 70m" in await operator.run("kubectl get limitrange tenant -n ada -o yaml")


async def adopt_a_namespace(operator):
    await operator.run("""
        kubectl patch vpc default --type merge -p '{"spec": {"routedCIDRs": ["100.80.0.0/16"]}}'
        kubectl create namespace bob
    """)
    assert "Namespace bob exists, and is not a part" in await operator.run(INSTALL_BOB, fails=True)
    assert "the namespace has no ResourceQuota" in await operator.run(guide("adopt") + INSTALL_BOB)
    await operator.expect_for_new_pod("bob", "in bob-routed.")


async def add_a_routed_subnet(operator, cluster):
    equal = f"{UPGRADE} --set routed.cidr=100.80.2.0/24"
    assert "Subnet bob-routed already has" in await operator.run(equal, fails=True)
    assert (await cluster.store.get(Namespace, operator.ada)).subnet == operator.ada

    overlapping = guide("routed").replace("100.80.1.0/24", "100.80.2.0/25")
    assert "overlaps Subnet bob-routed" in await operator.run(overlapping, fails=True)
    await operator.expect_for_new_pod("ada", "in ada.")
    await cluster.settled()

    # The one warning is true: Helm changes the label a moment before it creates the Subnet.
    said = await operator.run(guide("routed"))
    [warning] = [line for line in said.splitlines() if re.search("Namespace|Subnet|Vpc", line)]
    assert "no Subnet ada-routed, so new Pods are refused until it is created" in warning
    await operator.expect_for_new_pod("ada", "in ada-routed.")


async def remove_the_routed_subnet(operator, cluster):
    await cluster.apply(pod(f"db, namespace: {operator.ada}"))
    await operator.run(f"{UPGRADE} --set routed.cidr= --set-json 'routed.ports=[]'")
    await operator.expect_for_new_pod("ada", "in ada.")

    assert "Subnet ada-routed is still being deleted" in await operator.run(guide("routed"), fails=True)
    await cluster.store.delete(Pod, "db", operator.ada)


async def uninstall(operator, cluster):
    await cluster.apply(ours("DNSZone", "corp", f"{{vpc: {operator.ada}, domain: corp.example}}"))
    assert "used by DNSZone corp" in await operator.run(guide("uninstall"), fails=True)

    await cluster.store.delete(DNSZone, "corp")
    await operator.run(guide("uninstall"))
    assert [each.name for each in (await cluster.store.list(Vpc)).items] == ["default"]
