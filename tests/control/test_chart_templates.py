"""What the Helm chart renders from its values."""

from __future__ import annotations

import re
import subprocess
from pathlib import Path
from typing import Any

import pytest
import yaml

from juneau.control import upgrade_packages
from juneau.control.api.cluster_settings import Installation
from tests.docs.doc_blocks import ROOT
from tests.manifests.helm_template import objects, template

pytestmark = pytest.mark.api  # they start no API server, but only that suite may need Helm


def test_helm_template_prints_no_hook_for_kubectl_to_apply() -> None:
    workloads = {each["metadata"]["name"] for each in objects() if each["kind"] in ("DaemonSet", "Job")}
    assert workloads == {"juneau-node"}
    assert "helm.sh/hook" not in template().stdout


def test_argo_cd_waits_for_no_daemonset_of_a_hook() -> None:
    """It counts a DaemonSet with this strategy as healthy, and else waits for nodes that are down."""
    sets = [each for each in objects("--set=renderHooks=true") if each["kind"] == "DaemonSet"]
    strategies = {each["metadata"]["name"]: each["spec"]["updateStrategy"].get("type") for each in sets}
    assert strategies == {"juneau-node": None, "juneau-preflight": "OnDelete", "juneau-uninstall": "OnDelete"}


def test_the_preflight_tries_the_init_image_if_every_tenant_needs_it() -> None:
    def preflight(*options: str) -> Any:
        [found] = objects("--set=renderHooks=true", "-s=templates/preflight.yaml", *options)
        return found["spec"]["template"]["spec"]

    assert "initContainers" not in preflight("--set=tenancy.addressCheck=false")
    checking = "--set=initImagePullPolicy=Always"
    [container] = preflight(checking)["initContainers"]
    assert (container["image"], container["imagePullPolicy"]) == (Installation().init_image, "Always")
    assert "- --init-image-pull-policy=Always" in template(checking).stdout


def test_policies_are_only_audited_on_request() -> None:
    assert "- --audit-policies" in template("--set=networkPolicy.audit=true").stdout
    default = template().stdout
    assert "- --respawn" in default
    assert "--audit-policies" not in default


@pytest.mark.parametrize(
    ("strategy", "unavailable", "surge"), [("Handover", 0, "10%"), ("null", 0, "10%"), ("Recreate", "10%", 0)]
)
def test_max_unavailable_is_the_number_of_nodes_with_both_strategies(strategy, unavailable, surge) -> None:
    text = template(f"--set=node.updateStrategy={strategy},node.maxUnavailable=10%", "-s=templates/node.yaml")
    [spec] = (each["spec"] for each in yaml.safe_load_all(text.stdout) if each["kind"] == "DaemonSet")
    assert spec["updateStrategy"] == {"rollingUpdate": {"maxUnavailable": unavailable, "maxSurge": surge}}
    [container] = spec["template"]["spec"]["containers"]
    assert ("--take-over" in container["args"], "ports" in container) == (bool(surge), not surge)


def test_one_value_turns_the_kernel_dns_cache_off() -> None:
    assert "- --no-kernel-dns-cache" in template("--set=dns.kernelCache=false").stdout
    without_the_value = template("--set=dns=null").stdout
    assert "- --respawn" in without_the_value
    assert "--no-kernel-dns-cache" not in template().stdout + without_the_value


def test_a_change_of_the_allowed_servers_replaces_no_node_daemon() -> None:
    def rendered(servers: str) -> dict[tuple[str, str], Any]:
        text = template(f"--set=tenancy.allowedServers={servers}").stdout
        return {(each["kind"], each["metadata"]["name"]): each for each in yaml.safe_load_all(text) if each}

    one, two = rendered("{192.0.2.1}"), rendered("{192.0.2.1,logs.example:514}")
    changed = {key for key in two if one[key] != two[key]}
    deployments = {("Deployment", "juneau-controller"), ("Deployment", "juneau-webhook")}
    assert changed == {("ConfigMap", "juneau-tenancy"), *deployments}
    assert two["ConfigMap", "juneau-tenancy"]["data"] == {"allowed-servers": "192.0.2.1\nlogs.example:514"}


def test_pod_ranges_and_the_overlap_of_subnets_go_to_both_deployments() -> None:
    values = "extraPodCIDRs={100.64.0.0/10,10.1.0.0/16},tenancy.allowSubnetOverlap=true"
    text = template(f"--set={values}").stdout
    for flag in ("--extra-pod-cidr=100.64.0.0/10", "--extra-pod-cidr=10.1.0.0/16", "--allow-subnet-overlap"):
        assert text.count(f"- {flag}\n") == 2


def test_the_controller_may_delete_pods_only_if_it_is_to() -> None:
    for value, deletes in (("true", True), ("null", True), ("false", False)):
        text = template(f"--set=tenancy.deletePodsOutsideSubnet={value}").stdout
        assert ("juneau-pod-deletion" in text) == deletes
        assert ("--keep-pods-outside-subnet" in text) != deletes


@pytest.mark.parametrize("values", ["", "tenancy=null", "tenancy.strict=null,tenancy.addressCheck=null"])
def test_tenancy_is_strict_and_addresses_are_checked_unless_a_value_is_false(values: str) -> None:
    text = template(f"--set={values}").stdout
    assert (text.count("- --strict-tenancy\n"), text.count("- --address-check\n")) == (3, 1)
    for part in ("pods/binding", "juneau-tenancy-namespaces", "juneau-pod-deletion", 'allowed-servers: ""'):
        assert part in text


def test_one_value_turns_strict_tenancy_off_with_all_that_depends_on_it() -> None:
    others = "tenancy.allowedServers={192.0.2.1},tenancy.allowSubnetOverlap=true"
    text = template(f"--set=tenancy.strict=false,{others}").stdout
    assert "- --respawn" in text
    flags = "--strict-tenancy", "--allowed-server", "--allow-subnet-overlap"
    assert [part for part in (*flags, "juneau-pod-deletion") if part in text] == []

    # These two serve the rollouts that turn strict tenancy off and on.
    rendered = filter(None, yaml.safe_load_all(text))
    [configuration] = (each for each in rendered if each["metadata"]["name"].startswith("juneau-tenancy"))
    assert configuration["kind"] == "ValidatingWebhookConfiguration"
    assert "webhooks" not in configuration
    assert "- --address-check\n" in text


def test_a_copy_of_the_values_of_another_version_is_accepted(tmp_path) -> None:
    (tmp_path / "copy.yaml").write_text('defaultsOf: {"0.1.0": true}')
    assert template(f"--values={tmp_path / 'copy.yaml'}").stdout == template().stdout != ""


def test_the_address_check_can_be_turned_off_alone() -> None:
    text = template("--set=tenancy.addressCheck=false").stdout
    assert ("--strict-tenancy" in text, "--address-check" in text) == (True, False)


def test_the_values_for_nodes_reach_their_components() -> None:
    text = template("--set=node.trustCniBinDir=true,node.startupTaint=a/b").stdout
    assert text.count("- --trust-cni-bin-dir") == 1
    assert text.count("- --startup-taint=a/b") == 2  # the daemon and the controller


def test_no_hook_needs_a_working_cni_plugin() -> None:
    workloads = [each for each in objects("--set=renderHooks=true") if each["kind"] in ("DaemonSet", "Job")]
    assert {each["spec"]["template"]["spec"].get("hostNetwork") for each in workloads} == {True}


def test_aks_leaves_each_webhook_configuration_alone() -> None:
    configurations = [each for each in objects() if "webhooks" in each]
    annotations = [each["metadata"]["annotations"] for each in configurations]
    assert annotations == [{"admissions.enforcer/disabled": "true"}] * 3


@pytest.mark.parametrize(
    "value",
    [
        *("services.a=a:1", "serviceEnv.a.B=c", "serviceSecrets.a=keys", "serviceReloadOnSecret.a=true"),
        *("serviceState.a=true", "serviceWorkers.a=2", "serviceMemoryMiB.a=2048", "serviceTmpMiB.a=0"),
        *("serviceMetrics.a=true", "serviceAddresses.a=169.254.200.1"),
    ],
)
def test_a_value_for_a_package_is_refused_with_the_steps(value: str) -> None:
    refusal = template(f"--set={value}").stderr
    assert f"{value.partition('.')[0]}: the chart no longer runs packages of services" in refusal
    assert upgrade_packages.STEPS in refusal


def test_only_the_daemon_gets_the_memory_of_built_in_services() -> None:
    text = template("--set=renderHooks=true,node.workerMemoryMiB=512").stdout
    assert re.findall(r"--worker-memory=(.*)", text) == ["512"]


def test_the_kustomize_base_is_the_chart_with_its_defaults(tmp_path: Path) -> None:
    subprocess.run([ROOT / "scripts/manifests", tmp_path], check=True)
    made = {file.name: file.read_text() for file in tmp_path.iterdir()}
    assert "node.yaml" in made
    assert made == {name: (ROOT / "deploy" / name).read_text() for name in made}, "run scripts/manifests"

    def names(found: Any) -> set[tuple[str, str]]:
        return {(each["kind"], each["metadata"]["name"]) for each in found if each}

    files = set(yaml.safe_load(made["kustomization.yaml"])["resources"]) - {"namespace.yaml"}
    base = [each for name in files for each in yaml.safe_load_all((ROOT / "deploy" / name).read_text())]
    assert names(base) == names(objects())


@pytest.mark.parametrize(
    ("options", "named"),
    [
        ("--set=podCidr=10.0.0.0/8", "podCidr"),
        ("--set=extraPodCIDRs={fd00::/64}", "extraPodCIDRs"),
        ("--set=serviceCIDR=fd00::/108", "serviceCIDR"),
        ("--set=image.repository=juneau:1", "repository"),
        ("--set=image.digest=latest", "digest"),
        ("--set=node.maxUnavailable=0", "maxUnavailable"),
        ("--namespace=default", "--namespace juneau-system"),
    ],
)
def test_wrong_values_are_refused_by_name(options: str, named: str) -> None:
    refused = template(*options.split())
    assert refused.returncode
    assert named in refused.stderr
