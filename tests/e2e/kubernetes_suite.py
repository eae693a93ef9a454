"""Runs Kubernetes' own tests, in the cluster's own network or in a VPC."""

from __future__ import annotations

import json
import re
import subprocess
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

import pytest

from e2e.cluster.client import Client
from tests.e2e import images
from tests.e2e.objects import Object, ours
from tests.timing.waiting import wait_until

PROCESSES: Final = 6
STAND_INS: Final = ("/agnhost:", "/busybox:", "/glibc-dns-testing:", "/nginx:", "/pause:")
"""Images in whose place the tools can be used."""


def run(
    cluster: Client, folder: Path, focus: str, without: Iterable[str] = (), minutes: int = 20
) -> dict[str, str]:
    """Return how each test ended that `focus` matches, but for those whose names contain one of `without`."""
    suite = cluster.programs / "conformance.test"
    listed = subprocess.run([suite, "--list-images"], stdout=subprocess.PIPE, text=True, check=True).stdout
    names = [name for name in listed.split() if any(part in name for part in STAND_INS)]
    images.tag_tools(cluster, *names)
    report = folder / "report.json"
    command = [
        *cluster.enter,
        *(cluster.programs / "ginkgo", f"--procs={PROCESSES}", "--no-color", f"--timeout={minutes}m"),
        *(f"--focus={focus}", f"--json-report={report}"),
        *(f"--skip={re.escape(name)}" for name in without),
        *(suite, "--"),
        *("--provider=skeleton", f"--kubeconfig={cluster.kubeconfig}"),
        f"--kubectl-path={cluster.programs / 'kubectl'}",
    ]
    with (folder / "conformance.log").open("wb") as log:
        subprocess.run(command, stdout=log, stderr=log, cwd=folder, check=False)
    specs = [spec for suite in json.loads(report.read_text()) for spec in suite["SpecReports"] or ()]
    return {
        " ".join([*(spec["ContainerHierarchyTexts"] or ()), spec["LeafNodeText"]]): spec["State"]
        for spec in specs
        if spec["State"] != "skipped" and (spec["LeafNodeType"] == "It" or spec["State"] != "passed")
    }


@contextmanager
def in_a_vpc(cluster: Client, name: str, cidr: str, **spec: object) -> Iterator[None]:
    """Put the tests' namespaces into a Vpc with Service routing. `spec`: more fields of the Vpc."""
    if cluster.version < (1, 36):
        pytest.skip("the tests' namespaces get their label from a MutatingAdmissionPolicy of Kubernetes 1.36")
    cluster.apply(
        ours("Vpc", name, **{"service": {"consume": True}} | spec),
        ours("Subnet", name, vpc=name, cidr=cidr),
        *_labelling(name),
    )
    try:
        cluster.kubectl("wait", "--for=condition=Ready", f"subnet/{name}")
        _wait_for_policy(cluster, name)
        yield
    finally:
        for kind in ("mutatingadmissionpolicybindings", "mutatingadmissionpolicies"):
            cluster.kubectl("delete", kind, "--all")


def _wait_for_policy(cluster: Client, subnet: str) -> None:
    metadata = {"name": "tried", "labels": {"e2e-run": "none"}}
    text = json.dumps({"apiVersion": "v1", "kind": "Namespace", "metadata": metadata})
    create = "create", "--dry-run=server", "-o=json", "-f", "-"
    label = f'"juneau.loutres.me/subnet": "{subnet}"'
    wait_until(lambda: label in cluster.kubectl(*create, text=text, check=False))


def _labelling(subnet: str) -> tuple[Object, Object]:
    """Return a policy that puts the tests' new namespaces into a Subnet."""
    version, name = "admissionregistration.k8s.io/v1", "conformance-namespaces"
    labels = f'{{"juneau.loutres.me/subnet": "{subnet}"}}'
    rule = {"apiGroups": [""], "apiVersions": ["v1"], "operations": ["CREATE"], "resources": ["namespaces"]}
    selector = {"matchExpressions": [{"key": "e2e-run", "operator": "Exists"}]}
    spec = {
        "matchConstraints": {"resourceRules": [rule], "namespaceSelector": selector},
        "failurePolicy": "Fail",
        "reinvocationPolicy": "Never",
        "mutations": [
            {
                "patchType": "ApplyConfiguration",
                "applyConfiguration": {
                    "expression": f"Object{{metadata: Object.metadata{{labels: {labels}}}}}"
                },
            }
        ],
    }
    return (
        {"apiVersion": version, "kind": "MutatingAdmissionPolicy", "metadata": {"name": name}, "spec": spec},
        {
            "apiVersion": version,
            "kind": "MutatingAdmissionPolicyBinding",
            "metadata": {"name": name},
            "spec": {"policyName": name},
        },
    )
