"""docs/tenants.md. It leaves tenancy.strict on, so by its name it runs just before the removal of juneau."""

from __future__ import annotations

import json

import faults
import pytest
import shop_example
from doc_commands import follow
from objects import pod
from waiting import wait_until

pytestmark = pytest.mark.cluster

PAGE = "docs/tenants.md"
LABEL = "juneau.loutres.me/ready"


def test_the_real_application_runs_under_strict_tenancy(juneau, shop_image, tmp_path):
    follow(juneau, "strict", shop_example.PAGE)
    with (
        shop_example.outside(juneau, tmp_path),
        shop_example.traefik(juneau) as ingress,
        shop_example.running(juneau, ingress),
    ):
        assert juneau.kubectl("get", "vpc/north", "-o=jsonpath={.status.restricted}") == "true"
        shop_example.check_requests(juneau)


def test_two_tenants_stay_apart(juneau):
    for node in juneau.nodes:
        node.run(
            "ctr", "-n=k8s.io", "images", "tag", "--force", "localhost/tools:1", "docker.io/library/python:3"
        )
    follow(juneau, "strict", PAGE)
    follow(juneau, "tenants", PAGE)
    answers = [line for line in follow(juneau, "work", PAGE).splitlines() if line.startswith("I am")]
    assert answers == ["I am ada", "I am bob"]
    said = follow(juneau, "escape", PAGE)
    assert said.splitlines().count("failed") == 3
    for text in ("Could not resolve host", "ada may not use Vpc bob", "ada may not use Vpc default"):
        assert text in said


def test_a_pod_that_names_a_node_without_the_plugin_does_not_start(juneau):
    """A new node lacks the label, as this one does until its daemon starts again."""
    node = juneau.nodes[1].name
    try:
        with faults.daemon_down(juneau):
            juneau.kubectl("label", "node", node, f"{LABEL}-")
            juneau.apply(pod("early", node, "ada"))
            juneau.kubectl("wait", "-n=ada", "pod/early", "--for=jsonpath={.status.phase}=Failed")
            status = json.loads(juneau.kubectl("get", "-n=ada", "pod/early", "-o=json"))["status"]
            assert (status["reason"], status.get("podIP")) == ("NodeAffinity", None)
        wait_until(lambda: node in juneau.kubectl("get", "nodes", f"-l={LABEL}=true", "-o=name"))
    finally:
        for name in ("ada", "bob"):
            juneau.kubectl("delete", "pods", "--all", f"-n={name}", "--now")
        juneau.kubectl("delete", "namespaces", "ada", "bob")
        juneau.kubectl("delete", "subnet/ada", "subnet/bob", "vpc/ada", "vpc/bob")
