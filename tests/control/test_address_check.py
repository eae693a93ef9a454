"""What admission gives a tenant's Pod, in case its node starts it without juneau's CNI plugin."""

import os
import subprocess
from copy import deepcopy
from ipaddress import IPv4Network

import pytest

from juneau.control.api.mutation.address_check import check_command
from juneau.model.tenant_trust import Tenancy
from tests.control.pod_webhooks import Webhooks

RECORD = "admitted.juneau.loutres.me/cidr"
CHECK = "juneau-address-check"
STRICT = Webhooks(tenancy=Tenancy(strict=True))
CHECKING = Webhooks(tenancy=Tenancy(strict=True), checks_addresses=True)


def manifest(*init_containers, namespace="shop-a"):
    spec = {"initContainers": list(init_containers), "containers": [{"name": "main"}]}
    return {
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {"name": "p", "namespace": namespace},
        "spec": spec,
    }


def init_names(pod):
    return [container["name"] for container in pod["spec"]["initContainers"]]


def passes(check_command, address):
    environment = os.environ | {"POD_IP": str(address)}
    return subprocess.run(check_command, env=environment, capture_output=True, check=False).returncode == 0


@pytest.mark.parametrize("prefix", [16, 17, 23, 24, 25, 28])
def test_the_command_passes_only_inside_the_subnet(prefix):
    cidr = IPv4Network(f"10.80.201.150/{prefix}", strict=False)
    inside = [cidr[0], "10.80.201.150", cidr[-1]]
    outside = [cidr[0] - 1, cidr[-1] + 1, "110.80.201.150", "fd00::1", ""]
    assert [address for address in inside + outside if passes(check_command(cidr), address)] == inside


def test_strict_tenancy_alone_adds_the_record_but_no_container():
    pod, _ = STRICT.ask(manifest(namespace="shop-c"))
    assert pod["metadata"]["annotations"][RECORD] == "10.81.0.0/24"
    assert init_names(pod) == []

    pod, _ = Webhooks().ask(manifest())
    assert RECORD not in pod["metadata"]["annotations"]


def test_the_check_is_first_again_after_a_meshs_injector():
    pod, _ = CHECKING.ask(manifest({"name": "own"}))
    pod["spec"]["initContainers"].insert(0, {"name": "mesh", "restartPolicy": "Always"})
    with pytest.raises(AssertionError, match="must finish before any other container starts"):
        CHECKING.ask(pod, mutates=False)

    pod, _ = CHECKING.ask(pod)
    assert init_names(pod) == [CHECK, "juneau-files", "mesh", "own"]
    assert CHECKING.ask(pod) == (pod, [])
    assert CHECKING.ask(pod, mutates=False) == (pod, [])


def test_an_authors_container_does_not_replace_the_check():
    own = {
        "name": CHECK,
        "image": "own",
        "command": ["true"],
        "restartPolicy": "Always",
        "env": [{"name": "POD_IP", "value": "10.80.0.9"}],
        "volumeMounts": [{"name": "own", "mountPath": "/bin"}],
    }
    assert CHECKING.ask(manifest(own)) == CHECKING.ask(manifest())


def test_the_check_keeps_what_the_clusters_policies_have_set():
    pod, _ = CHECKING.ask(manifest())
    check = pod["spec"]["initContainers"][0]
    check |= {"imagePullPolicy": "Always", "resources": {"limits": {"cpu": "1"}}}
    check["securityContext"]["runAsUser"] = 5001
    assert CHECKING.ask(pod) == (pod, [])


@pytest.mark.parametrize(
    ("of_pod", "of_container", "ids"),
    [
        ({}, {}, (65534, 65534)),
        ({"runAsUser": 5001, "runAsGroup": 5002}, {"runAsUser": 5003}, (5003, 5002)),
        ({}, {"runAsUser": 0, "runAsGroup": 0}, (65534, 65534)),
    ],
)
def test_our_init_containers_meet_the_policies_that_the_pod_meets(of_pod, of_container, ids):
    written = manifest()
    written["spec"]["securityContext"] = of_pod
    written["spec"]["containers"][0]["securityContext"] = of_container
    webhooks = Webhooks(tenancy=Tenancy(strict=True), checks_addresses=True, init_image_pull_policy="Always")

    pod, _ = webhooks.ask(written)
    assert init_names(pod) == [CHECK, "juneau-files"]
    for container in pod["spec"]["initContainers"]:
        context = container["securityContext"]
        assert (context["runAsUser"], context["runAsGroup"]) == ids
        assert context["readOnlyRootFilesystem"]
        assert container["imagePullPolicy"] == "Always"


def test_a_copy_is_not_blocked_by_the_check_of_its_original():
    copy, _ = CHECKING.ask(manifest())
    copy["metadata"] = {"name": "copy", "namespace": "shop-c", "annotations": {RECORD: "10.80.0.0/24"}}

    pod, _ = CHECKING.ask(copy)
    assert pod["metadata"]["annotations"][RECORD] == "10.81.0.0/24"
    assert passes(pod["spec"]["initContainers"][0]["command"], "10.81.0.9")

    pod, _ = STRICT.ask(copy)
    assert init_names(pod) == []


def test_an_update_can_neither_remove_nor_change_them():
    stored, _ = CHECKING.ask(manifest({"name": "own"}))
    assert CHECKING.ask(manifest({"name": "own"}), stored) == (stored, [])

    changed = deepcopy(stored)
    changed["metadata"]["annotations"][RECORD] = "0.0.0.0/0"
    assert CHECKING.ask(changed, stored) == (stored, [])

    changed["spec"]["initContainers"][0]["command"] = ["true"]
    with pytest.raises(AssertionError, match=f"init container {CHECK} cannot be changed"):
        CHECKING.ask(changed, stored)


def test_an_update_that_rewrites_all_images_changes_all_but_the_checks():
    stored, _ = CHECKING.ask(manifest({"name": "own"}))
    mirrored = deepcopy(stored)
    for container in mirrored["spec"]["initContainers"]:
        container["image"] = "mirror.example/image"

    pod, [warning] = CHECKING.ask(mirrored, stored)
    assert pod["spec"]["initContainers"][0] == stored["spec"]["initContainers"][0]
    assert pod["spec"]["initContainers"][1:] == mirrored["spec"]["initContainers"][1:]
    assert f"{CHECK} keeps its image" in warning


def test_an_update_gives_an_earlier_pod_neither():
    stored, _ = Webhooks().ask(manifest())
    assert CHECKING.ask(manifest(), stored) == (stored, [])


@pytest.mark.parametrize(("mutating", "validating"), [(STRICT, CHECKING), (CHECKING, STRICT)])
def test_replicas_with_different_values_accept_each_others_pods(mutating, validating):
    pod, _ = mutating.ask(manifest())
    assert validating.ask(pod, mutates=False) == (pod, [])
