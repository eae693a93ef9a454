"""`juneau validate`: what a lab refuses at its start, and what it warns of."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from pathlib import Path
from unittest.mock import Mock

import pytest
import yaml
from typer.testing import CliRunner

from juneau.cli.main import app
from juneau.lab import manifest_validation
from juneau.model.tenant_trust import Tenancy
from tests.manifests.manifest_text import endpoint, pod, service, subnet, vpc
from tests.manifests.workload_text import manifest, pod_spec, workload

Validate = Callable[..., tuple[int, list[str]]]
BLUE = f"{vpc('blue')}---\n{subnet('blue', 'blue')}"
IN_BLUE = (
    "apiVersion: v1\nkind: Namespace\nmetadata: {name: default, labels: {juneau.loutres.me/subnet: blue}}\n"
)
WITH_SECRET = manifest("Pod", "p", spec=pod_spec(envFrom=[{"secretRef": {"name": "s"}}]))


@pytest.fixture
def validate(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Validate:
    """Checks a text beside BLUE. Returns the exit status and the lines on stderr."""
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    monkeypatch.chdir(tmp_path)
    Path("blue.yaml").write_text(BLUE)

    def run(text: str, *options: str) -> tuple[int, list[str]]:
        Path("f").write_text(text)
        result = CliRunner().invoke(
            app, ["validate", "-f", "blue.yaml", "f", *options], catch_exceptions=False
        )
        return result.exit_code, result.stderr.splitlines()

    return run


@pytest.mark.parametrize("path", ["demo", "between-vpcs.yaml", "vpc-endpoint.yaml"])
def test_the_examples_are_valid(path: str):
    result = CliRunner().invoke(app, ["validate", "-f", str(Path(__file__).parents[2] / "examples" / path)])
    assert (result.exit_code, result.stderr) == (0, "")
    assert result.stdout.endswith(" objects are valid\n")


WITH_FASTAPI = pytest.param("tally-web/lab.yaml", marks=pytest.mark.slow)  # the fast tier lacks it


@pytest.mark.parametrize("path", ["vpc-endpoint.yaml", "tally/lab.yaml", WITH_FASTAPI])
def test_the_examples_for_clusters_are_valid_with_strict_tenancy(path: str):
    example = Path(__file__).parents[2] / "examples" / path
    service = [f"--service={each}:Tally" for each in example.parent.glob("tally.py")]
    result = CliRunner().invoke(app, ["validate", "--strict-tenancy", "-f", str(example), *service])
    assert (result.exit_code, result.stderr) == (0, "")


def fixed(name: str) -> str:
    return service(name, "{clusterIP: 10.96.0.2, ports: [{port: 80}]}")


def with_volume(**source: object) -> str:
    mounts = [{"name": "v", "mountPath": "/v"}]
    return manifest(
        "Pod", "p", spec=pod_spec(spec={"volumes": [{"name": "v", **source}]}, volumeMounts=mounts)
    )


REFUSED = {
    "missing Vpc": (subnet("a", "red"), "f:1: Subnet a: spec.vpc: there is no Vpc red"),
    "overlap": (subnet("a", "blue"), "f:1: Subnet a: spec.cidr"),
    "ClusterIP twice": (
        f"{fixed('a')}---\n{fixed('b')}",
        "f:6: Service default/b: spec.clusterIP 10.96.0.2: taken",
    ),
    "Subnet of a template": (
        workload("Deployment", "a", subnet="red", replicas=2),
        "f:2: Deployment default/a: annotation",
    ),
    "missing Secret": (WITH_SECRET, "f:2: Pod default/p: there is no Secret default/s"),
    "missing key": (
        with_volume(configMap={"name": "c", "items": [{"key": "prot", "path": "a"}]})
        + manifest("ConfigMap", "c", data={"port": "1"}),
        "f:2: Pod default/p: ConfigMap c has no key prot (did you mean port?)",
    ),
    "path outside": (
        with_volume(configMap={"name": "c", "items": [{"key": "a", "path": "../a"}]}),
        "f:2: Pod default/p: spec.volumes.0.configMap.items.0.path: '../a' is not a path inside the volume",
    ),
    "key outside": (
        manifest("Secret", "s", stringData={"../a": ""}),
        "f:2: Secret default/s: key '../a': not",
    ),
    "plain text": (manifest("Secret", "s", data={"a": "my word"}), "f:2: Secret s: data.a: not base64"),
    "unknown fieldPath": (
        manifest(
            "Pod", "p", spec=pod_spec(env=[{"name": "A", "valueFrom": {"fieldRef": {"fieldPath": "x"}}}])
        ),
        "f:2: Pod default/p: fieldPath x: unknown",
    ),
    "misspelt field": (
        workload("Deployment", "a", pod_spec(envfrom=[])),
        "f:2: Deployment default/a: spec.template.spec.containers.main.envfrom: unknown field",
    ),
    "misspelt replicas": (
        workload("Deployment", "a", replica=2),
        "f:2: Deployment default/a: spec.replica: unknown",
    ),
    "selector": (
        workload("Deployment", "a", selector={"matchLabels": {"a": "b"}}),
        "f:2: Deployment default/a: spec.selector",
    ),
    "Job that restarts": (workload("Job", "a"), "f:2: Job default/a: spec.template.spec.restartPolicy"),
    "too many": (
        workload("Deployment", "a", replicas=10**30),
        "f:2: Deployment default/a: a lab runs at most 1000",
    ),
    "port of a probe": (
        manifest("Pod", "p", spec=pod_spec(readinessProbe={"tcpSocket": {"port": "http"}})),
        "f:2: Pod default/p: container main: a probe names the port http",
    ),
}


@pytest.mark.parametrize(("text", "line"), REFUSED.values(), ids=REFUSED)
def test_each_problem_has_its_file_and_line(validate: Validate, text: str, line: str):
    status, (found,) = validate(text)
    assert (status, found[: len(line) + 7]) == (2, f"error: {line}")


def test_pods_are_checked_in_the_subnet_of_their_namespace(validate: Validate):
    assert validate(f"{IN_BLUE}---\n{pod('a', address='10.80.0.9')}") == (0, [])
    status, (line,) = validate(f"{IN_BLUE}---\n{pod('a', address='10.244.0.9')}")
    assert (status, "outside Subnet blue" in line) == (2, True)


def test_a_fixed_cluster_ip_is_not_allocated_to_another_service(validate: Validate):
    assert validate(f"{service('a')}---\n{fixed('b')}") == (0, [])


def test_fields_that_a_lab_does_not_honour_are_named(validate: Validate):
    usual = {
        "terminationGracePeriodSeconds": 30,
        "securityContext": {},
        "tolerations": [{"operator": "Exists"}],
    }
    assert validate(workload("Deployment", "a", pod_spec(spec=usual), strategy={"type": "Recreate"})) == (
        0,
        [],
    )
    spec = pod_spec(
        spec={"hostUsers": False, "ofTheFuture": 1},
        securityContext={"runAsUser": 0, "privileged": True},
        livenessProbe={"grpc": {"port": 1}},
        resources={"limits": {"cpu": 1}},
    )
    names = "hostUsers, ofTheFuture, containers.main.livenessProbe.grpc"
    names += ", containers.main.securityContext.privileged"
    line = f"warning: f:2: Pod default/p: a lab ignores {names}, containers.main.resources.limits"
    assert validate(manifest("Pod", "p", spec=spec)) == (0, [line])
    assert validate(manifest("Pod", "p", spec=spec), "--cluster") == (0, [])


@pytest.mark.parametrize(
    ("text", "warning"),
    [
        (manifest("ConfigMap", "c", stringData={"a": "b"}), "a lab ignores stringData"),
        (with_volume(hostPath={"path": "/x"}), "mounts an empty directory: v"),
        (pod("p", spec="{containers: [{name: c, image: nginx}]}"), "without a command runs nothing: c"),
        (
            f"{vpc('a', '{endpointPool: {cidrs: [10.9.0.0/28]}}')}---\n{endpoint('e', 'a')}",
            "no Service default/web",
        ),
    ],
)
def test_warnings(validate: Validate, text: str, warning: str):
    status, (line,) = validate(text)
    assert (status, line.startswith("warning: f:"), warning in line) == (0, True, True)


def test_a_pod_with_our_key_as_a_label_is_an_error(validate: Validate):
    status, lines = validate(pod("p").replace("name: p", "name: p, labels: {juneau.loutres.me/subnet: blue}"))
    assert (status, "would start in the cluster network" in lines[0]) == (2, True)


def test_rules_of_a_cluster(validate: Validate):
    status, (line,) = validate(WITH_SECRET, "--cluster")
    assert (status, line) == (0, "warning: f:2: Pod default/p: there is no Secret default/s (create it)")
    assert [validate(pod("a", address="10.244.0.9"), *more)[0] for more in ((), ("--cluster",))] == [0, 2]
    ranges = ("--service-cidr", "10.43.0.0/16")
    assert validate(fixed("a"), *ranges)[0] == 2
    assert validate(fixed("a"), *ranges, "--extra-service-cidr", "10.96.0.0/24") == (0, [])


def test_a_cluster_has_the_default_values_of_the_chart(validate: Validate, monkeypatch: pytest.MonkeyPatch):
    check = Mock(return_value=[])
    monkeypatch.setattr(manifest_validation, "check", check)
    validate(vpc("a"), "--cluster")
    _, assumed = check.call_args.args

    values = yaml.safe_load((Path(__file__).parents[2] / "deploy/chart/values.yaml").read_text())
    tenancy = values["tenancy"]
    assert assumed.tenancy == Tenancy(
        tenancy["strict"], tuple(tenancy["allowedServers"]), tenancy["allowSubnetOverlap"]
    )
    assert [*map(str, assumed.service_cidrs)] == [values["serviceCIDR"], *values["extraServiceCIDRs"]]
    assert [*map(str, assumed.pod_cidrs)] == [values["podCIDR"], *values["extraPodCIDRs"]]
    assert (str(assumed.caller_pool), assumed.domain) == (values["callerPool"], values["clusterDomain"])


@pytest.mark.parametrize(
    ("text", "cause", "remedy"),
    [
        (pod("p", "blue"), "Namespace default may not use Vpc blue", "--no-strict-tenancy"),
        (
            vpc("a", "{virtualServices: {dns: {upstreams: [192.0.2.53]}}}"),
            "not in the operator's list",
            "--allowed-server=192.0.2.53",
        ),
        (subnet("b", "blue", "10.244.1.0/24"), "overlaps", "--allow-subnet-overlap"),
    ],
)
def test_only_a_cluster_is_strict_by_default(validate: Validate, text: str, cause: str, remedy: str):
    status, lines = validate(text, "--cluster")
    assert (status, cause in lines[0]) == (2, True), lines
    assert validate(text, "--cluster", remedy)[0] == 0
    assert validate(text)[0] == 0


def test_a_pod_for_a_cluster_may_name_its_node(validate: Validate):
    on_node = manifest("Pod", "p", spec=pod_spec(spec={"nodeName": "node-7"}))
    status, lines = validate(f"{IN_BLUE}---\n{on_node}", "--cluster")
    assert status == 0, lines


def test_a_cluster_refuses_packages_with_one_offset(validate: Validate, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(sys, "path", list(sys.path))
    options = []
    for name in ("Left", "Right"):
        code = f"class {name}(VirtualService):\n offset, tcp_ports, handle_tcp = 5, (1,), print"
        Path(f"clash{name}.py").write_text(f"from juneau.services import VirtualService\n{code}")
        options += ["--service", f"clash{name}.py:{name}"]
    assert validate(vpc("a"), *options)[0] == 0
    line = "error: services left and right have the offset 5 (choose another offset)"
    assert validate(vpc("a"), *options, "--cluster") == (2, [line])


@pytest.mark.parametrize(
    "command",
    [
        "validate -f blue.yaml",
        "controller --kubeconfig none",
        "webhook --kubeconfig none",
        "node --name n --cni-conf-dir none --cni-plugin none",
    ],
)
def test_every_command_names_the_option_with_an_invalid_cidr(validate: Validate, monkeypatch, command: str):
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    result = CliRunner().invoke(app, [*command.split(), "--service-cidr", "10.96.0.1/12"])
    line = "error: --service-cidr 10.96.0.1/12: not an IPv4 CIDR: 10.96.0.1/12 has host bits set\n"
    assert (result.exit_code, result.stderr) == (2, line)


def test_a_service_cidr_too_small_for_dns_is_refused(validate: Validate):
    line = "error: --service-cidr 10.96.0.0/29: too small (the prefix is at most /28)"
    assert validate("", "--service-cidr", "10.96.0.0/29") == (2, [line])


def test_files_need_no_flag_but_one_must_be_named(validate: Validate):
    assert CliRunner().invoke(app, ["validate", "blue.yaml"]).stdout == "2 objects are valid\n"

    without_files = CliRunner().invoke(app, ["validate"])
    assert without_files.exit_code == 2
    assert "validate: no manifests" in without_files.stderr


def test_settings_of_a_service_that_is_not_loaded_name_the_flag(validate: Validate):
    status, [line] = validate(vpc("red", "{virtualServices: {hello: {enabled: true}}}"))
    assert status == 2
    assert "--service FILE.py:NAME" in line


@pytest.mark.parametrize("domains", ["[*.example.com]", "\n  - *.example.com", "[*]", "[*example]"])
def test_a_wildcard_without_quotes_gets_the_advice_to_quote_it(validate: Validate, domains: str):
    status, [line] = validate(f"allowedDomains: {domains}\n")
    assert status == 2
    assert "put text that begins with * in quotes" in line
