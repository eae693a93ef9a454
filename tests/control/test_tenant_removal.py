"""Admission when a tenant is removed: the grants that outlive it, and new Pods in its network."""

import pytest

from juneau.control.api.admission import Admission, Denied
from juneau.control.api.resources import Key
from tests.control.admission_kit import INSTALLATION, existing, parse
from tests.control.tenant_chart import RELEASE
from tests.manifests.manifest_text import namespace, ours, pod, service, subnet, vpc

VPC, SUBNET, NAMESPACE = Key("Vpc", "pr"), Key("Subnet", "pr"), Key("Namespace", "pr")
SHARED = service("db", vpc="bank, juneau.loutres.me/shared-service-allowed-consumer-vpcs: 'x, pr'")
OWN = service("web, namespace: pr", vpc="pr")
ENDPOINT = ours("VpcEndpoint", "partner", "{vpc: bank, service: {namespace: pr, name: web}}")
BY_NAME = "{allowedNamespaces: {matchLabels: {kubernetes.io/metadata.name: pr}}}"
DELETED = {"deletion_timestamp": "2026-01-01T00:00:00Z"}


def change(objects, *keys, **metadata):
    for key in keys:
        objects.put(objects.at(key).with_metadata(**metadata))


def release_and(*others):
    objects = existing(vpc("pr", BY_NAME), subnet("pr", "pr"), namespace("pr", "pr"), *others)
    change(objects, VPC, SUBNET, NAMESPACE, annotations=RELEASE)
    return objects


def grants_named(objects, key):
    warnings = []
    Admission(INSTALLATION)(objects, None, objects.at(key), warnings)
    return [each.cause.partition(" still ")[0] for each in warnings if "of this name" in each.cause]


@pytest.mark.parametrize(
    ("deleted", "others", "named"),
    [
        (VPC, [OWN], []),
        (VPC, [SHARED], ["Service default/db"]),
        (VPC, [SHARED.replace("x, pr", "pr-2")], []),
        (VPC, [service("guest", vpc="pr")], ["Service default/guest"]),
        (VPC, [OWN, ENDPOINT], ["VpcEndpoint partner"]),
        (SUBNET, [], []),
        (SUBNET, [namespace("ada", "pr")], ["Namespace ada"]),
        (NAMESPACE, [vpc("bank", "{allowedNamespaces: {}}")], []),
        (NAMESPACE, [vpc("bank", BY_NAME)], ["Vpc bank"]),
        (NAMESPACE, [ENDPOINT], ["VpcEndpoint partner"]),
    ],
)
def test_a_deletion_names_the_grants_outside_its_release(deleted, others, named):
    assert grants_named(release_and(*others), deleted) == named


def test_without_a_release_the_own_namespace_is_named_until_it_is_deleted():
    objects = existing(vpc("pr"), subnet("pr", "pr"), namespace("pr", "pr"))
    assert grants_named(objects, SUBNET) == ["Namespace pr"]

    change(objects, NAMESPACE, **DELETED)
    assert grants_named(objects, SUBNET) == []


def test_a_withdrawn_grant_is_not_named():
    objects = release_and(SHARED, namespace("ada", "pr"), service("db"), namespace("ada", "other"))
    assert grants_named(objects, VPC) == grants_named(objects, SUBNET) == []


def warning_for_new_pod(objects):
    warnings = []
    Admission(INSTALLATION)(objects, *parse(pod("new, namespace: pr")), None, warnings)
    return "; ".join(map(str, warnings))


def test_a_deleted_subnet_of_helm_admits_pods_only_while_another_runs():
    objects = release_and(pod("old, namespace: pr", "pr"))
    assert warning_for_new_pod(objects) == ""

    change(objects, VPC, SUBNET, **DELETED)
    assert warning_for_new_pod(objects).startswith("Subnet pr is being deleted")

    change(objects, Key("Pod", "old", "pr"), **DELETED)
    with pytest.raises(Denied, match="Subnet pr and all its Pods are being deleted"):
        warning_for_new_pod(objects)


@pytest.mark.parametrize("label", ["helm.toolkit.fluxcd.io/name", "argocd.argoproj.io/instance"])
def test_a_pruned_subnet_lets_its_only_pod_be_replaced_with_a_warning(label):
    objects = release_and(pod("old, namespace: pr", "pr"))
    change(objects, VPC, SUBNET, Key("Pod", "old", "pr"), labels={label: "tenants"}, **DELETED)
    assert warning_for_new_pod(objects).startswith("Subnet pr is being deleted")
