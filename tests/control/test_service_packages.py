"""Admission of ServicePackages, and the controllers and Pods that follow them."""

import json
from dataclasses import replace

import pytest

from juneau.control.api import resources as res
from juneau.control.api.admission import Admission
from juneau.control.api.cluster_settings import SERVICES_CONFIGURED
from juneau.control.api.resources.service_package import ServiceDeclaration
from juneau.model.settings_schema import schema_of
from juneau.model.tenant_trust import Tenancy
from juneau.services import ServerAddress, ServiceSettings
from tests.control.admission_kit import INSTALLATION, existing, parse, refusal, warnings
from tests.control.cluster import Cluster
from tests.manifests.manifest_text import service_package, subnet, vpc, worker_namespace

TEAM = worker_namespace("team")


class ShopSettings(ServiceSettings):
    size: int = 1
    database: ServerAddress = ""


SHOP = {"name": "shop", "settingsSchema": schema_of(ShopSettings)}


def with_settings(**shop):
    return vpc("blue", json.dumps({"virtualServices": {"shop": shop}}))


# Admission of the package


@pytest.mark.parametrize(
    ("package", "cause"),
    [
        (service_package("a.b", SHOP), "no package can have this name"),
        (service_package("a--b", SHOP), "no package can have this name"),
        (service_package("a" * 53, SHOP), "no package can have this name"),
        (service_package("built-in", SHOP), "no package can have this name"),
        (service_package("shop", {"name": "dns"}), "juneau has a service dns already"),
        (service_package("shop", SHOP, SHOP), "this package or juneau has a service shop already"),
        (service_package("shop", {"name": "mail"}), "ServicePackage post has a service mail already"),
        (service_package("shop", SHOP | {"linkLocalAddress": "169.254.200.1"}), "169.254.200.1"),
        (service_package("shop", SHOP | {"linkLocalAddress": "169.254.77.1"}), "169.254.77.0/24"),
        (service_package("shop", SHOP | {"linkLocalAddress": "10.0.0.1"}), "linkLocalAddress of"),
        (service_package("shop", SHOP | {"settingsSchema": "{"}), "of service shop is no JSON Schema"),
        (service_package("shop", SHOP | {"settingsSchema": '{"type": 5}'}), "is no JSON Schema"),
        (service_package("shop", SHOP | {"settingsSchema": "[" * 9999}), "is no JSON Schema"),
        (service_package("shop", SHOP, identityServices=["169.254.200.2"]), "spec.identityServices"),
        (service_package("shop", SHOP, identityServices=["10.0.0.1:80"]), "spec.identityServices"),
    ],
    ids=lambda text: text[-40:],
)
def test_a_package_that_cannot_work_is_refused(package, cause):
    post = service_package("post", {"name": "mail", "linkLocalAddress": "169.254.200.1"})
    assert cause in refusal(existing(TEAM, post), package)


def test_a_package_may_keep_its_own_names_and_addresses():
    shop = SHOP | {"linkLocalAddress": "169.254.200.1"}
    objects = existing(TEAM, service_package("shop", shop))
    assert (
        warnings(objects, service_package("shop", shop, workers=2, identityServices=["169.254.200.2:80"]))
        == []
    )


@pytest.mark.parametrize(
    ("namespace", "cause"),
    [
        (worker_namespace("team", "baseline"), "does not enforce the Pod Security level restricted"),
        (worker_namespace("team", subnet="blue"), "Namespace team belongs to a tenant"),
    ],
    ids=["baseline", "tenant"],
)
def test_its_namespace_must_be_restricted_and_no_tenants(namespace, cause):
    package = service_package("shop", SHOP)
    assert cause in refusal(existing(namespace), package)
    assert cause in refusal(existing(namespace, service_package("shop", SHOP, namespace="other")), package)
    # A namespace that has changed later does not hold up the package's other changes.
    assert refusal(existing(namespace, package), service_package("shop", SHOP, workers=2)) == ""


def test_a_missing_namespace_is_a_warning():
    [warning] = warnings(existing(), service_package("shop", SHOP))
    assert "Namespace team does not exist" in warning
    assert "pod-security.kubernetes.io/enforce=restricted" in warning


# Admission of its settings


def test_settings_are_checked_against_the_declared_schema():
    assert "shop: no service of this name is installed" in refusal(existing(), with_settings(size=2))

    objects = existing(service_package("store", SHOP))
    assert refusal(objects, with_settings(size=2)) == ""
    wrong = refusal(objects, with_settings(size="two"))
    assert "spec.virtualServices.shop.size: " in wrong
    assert "kubectl get servicepackage store -o yaml" in wrong
    assert "spec.virtualServices.shop.colour: unknown" in refusal(objects, with_settings(colour="red"))


def test_one_admission_follows_each_change_of_a_package():
    admit = Admission(replace(INSTALLATION, tenancy=Tenancy(True, ("db.example:5432",))))
    objects = existing(service_package("shop", SHOP))
    allowed, other = parse(with_settings(database="db.example:5432"), with_settings(database="db.example:22"))

    admit(objects, allowed, None)
    with pytest.raises(ValueError, match=r"shop\.database: db\.example at port 22 is not in the operator's"):
        admit(objects, other, None)

    objects.put(*parse(service_package("shop", {"name": "shop"})))
    with pytest.raises(ValueError, match=r"shop\.database: unknown"):
        admit(objects, allowed, None)


def test_a_stored_schema_that_is_invalid_harms_no_other_service(caplog):
    objects = existing(service_package("shop", {"name": "broken", "settingsSchema": "{"}, SHOP))
    assert refusal(objects, with_settings(size=2)) == ""
    assert "service broken is left out" in caplog.text


def test_the_control_plane_knows_which_package_gets_a_shared_offset():
    rivals = {"c": {"offset": 5}, "b": {"offset": 5}, "a": {"offset": 5, "choosesSubnets": True}}
    rivals |= {"d": {"offset": 9}, "e": {}}
    packages = parse(*(service_package(name, {"name": name, **more}) for name, more in rivals.items()))
    # Service a sorts first, but it may leave a Subnet to the others.
    assert INSTALLATION.with_packages(packages).outranked_by == {"a": [], "b": [], "c": ["b"], "d": ["proxy"]}


# Controllers and Pods


@pytest.fixture
async def running():
    made = Cluster()
    await made.start()
    await made.apply(TEAM, vpc("blue"), subnet("blue", "blue"))
    yield made
    assert await made.stop() is None


def state(cluster):
    """Return the service's address in the Subnet, and the reason of a problem with its settings."""
    status = cluster.get(res.Subnet, "blue").status
    problem = status.condition(SERVICES_CONFIGURED)
    address = next((each.address for each in status.services if each.name == "shop"), None)
    return address, problem and problem.reason


def new_pod(name):
    metadata = res.ObjectMeta(name=name, annotations={f"{res.ANNOTATION}subnet": "blue"})
    return res.Pod(metadata=metadata, spec={"containers": [{"name": "main"}]})


async def test_subnets_follow_the_creation_change_and_deletion_of_a_package(running):
    await running.apply(service_package("shop", SHOP | {"offset": 5}), with_settings(size=2))
    assert state(running) == ("10.80.0.5", None)

    await running.apply(service_package("shop", SHOP | {"offset": 6}))
    assert state(running) == ("10.80.0.6", None)

    await running.apply(service_package("shop", {"name": "shop", "offset": 6}))
    assert state(running) == ("10.80.0.6", "UnknownSettings")

    as_text = json.dumps({"properties": {"size": {"type": "string"}}})
    await running.apply(service_package("shop", {"name": "shop", "offset": 6, "settingsSchema": as_text}))
    assert state(running) == (None, "InvalidSettings")

    await running.delete(res.ServicePackage, "shop")
    assert state(running) == (None, "ServiceNotInstalled")


async def test_a_service_that_is_disabled_by_default_runs_only_where_it_is_enabled(running):
    await running.apply(service_package("shop", SHOP | {"offset": 5, "disabledByDefault": True}))
    assert state(running) == (None, None)
    await running.apply(with_settings(enabled=True))
    assert state(running) == ("10.80.0.5", None)


async def test_new_pods_get_a_services_variables_and_file_while_it_is_declared_and_enabled(running):
    async def additions(name):
        await running.apply(new_pod(name))
        pod = running.get(res.Pod, name).to_json()
        [container] = pod["spec"]["containers"]
        variables = {each["name"]: each.get("value") for each in container.get("env", ())}
        paths = [each["mountPath"] for each in container.get("volumeMounts", ())]
        has_text = "certificate of the shop" in str(pod["spec"].get("initContainers"))
        return variables.get("SHOP_URL"), "/etc/shop" in paths, has_text

    file = {"path": "/etc/shop/ca.pem", "text": "certificate of the shop"}
    shop = SHOP | {"podEnv": {"SHOP_URL": "http://shop.example"}, "podFile": file}
    assert await additions("before") == (None, False, False)
    await running.apply(service_package("shop", shop))
    assert await additions("declared") == ("http://shop.example", True, True)
    await running.apply(with_settings(enabled=False))
    assert await additions("disabled") == (None, False, False)


@pytest.mark.parametrize(
    ("env", "order"),
    [({"A": "$(B)/$(A)", "B": "$(C):80", "C": "{address}"}, "CBA"), ({"A": "$(B)", "B": "$(A)"}, "AB")],
)
def test_a_variable_follows_those_that_it_names(env, order):
    declaration = ServiceDeclaration.model_validate({"name": "shop", "podEnv": env})
    assert "".join(declaration.declared().pod_env) == order
