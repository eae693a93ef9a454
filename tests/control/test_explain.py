"""The text of `juneau explain`."""

from __future__ import annotations

import re
from pathlib import Path

import pytest
from typer.testing import CliRunner

from juneau.cli.main import app
from juneau.control.api.discovery.crds import CUSTOM_KINDS
from juneau.control.api.discovery.explain import explain

SERVICE = """\
GROUP:      juneau.loutres.me
KIND:       VpcEndpoint
VERSION:    v1alpha1

FIELD: service <Object>

DESCRIPTION:
    The Service to reach. It may be changed unless ingress or serveClusterIP is
    true. The endpoint keeps its address.

FIELDS:
  namespace  <string> -required-
    The Service's namespace.

  name  <string> -required-
    The Service's name.
"""


def test_a_field_is_explained_with_its_own_fields():
    assert explain("vpcendpoint.spec.service") == SERVICE


def test_the_settings_of_services_are_explained(tmp_path: Path):
    (tmp_path / "configurable_services.py").write_text("""
from typing import Literal
from juneau.services import ServiceSettings, VirtualService

class GreetSettings(ServiceSettings):
    greeting: str = "hello"
    \"\"\"What each client gets first.\"\"\"
    language: Literal["en", "de"] | None = None

class Greet(VirtualService):
    settings_class = GreetSettings
""")
    words = [
        "explain",
        "subnet.spec.virtualServices.greet",
        "--service",
        f"{tmp_path}/configurable_services.py:Greet",
    ]
    output = CliRunner().invoke(app, words).output
    assert '  greeting  <string>\n    What each client gets first. Default: "hello".\n' in output
    assert "  language  <string>\n    One of: en, de.\n" in output
    assert "  enabled  <boolean>\n    Whether the service runs. Default: true.\n" in output
    output = CliRunner().invoke(app, ["explain", "vpc.spec.virtualServices.dns"]).output
    assert "  upstreams  <[]string>\n" in output


def test_a_kind_is_explained_with_its_description():
    text = explain("VpcEndpoint")
    assert "DESCRIPTION:\n    Puts one Kubernetes Service behind an address of a Vpc.\n" in text
    assert "  metadata  <Object> -required-\n" in text


def test_the_fields_of_the_items_of_a_list_are_explained():
    text = explain("routetable.status.routes")
    assert "FIELD: routes <[]Object>" in text
    assert "  state  <string> -required-\n    One of: Active, Blackhole.\n" in text


@pytest.mark.parametrize("kind", CUSTOM_KINDS, ids=lambda kind: kind.__name__)
def test_every_kind_can_be_explained(kind: type):
    head, description, fields = re.split(r"\n\n(?:DESCRIPTION|FIELDS):\n", explain(kind.__name__))
    assert head == f"GROUP:      juneau.loutres.me\nKIND:       {kind.__name__}\nVERSION:    v1alpha1"
    assert description.split() == kind.__doc__.split()
    assert re.findall(r"^  (\w+)  <", fields, re.MULTILINE) == [
        "apiVersion",
        "kind",
        "metadata",
        "spec",
        "status",
    ]


@pytest.mark.parametrize(
    ("path", "cause"),
    [
        (
            "vpcendpoint.spec.servce",
            "VpcEndpoint.spec has no field servce "
            "(known: vpc, service, dnsNames, ingress, serveClusterIP, maxPodAddresses, address)",
        ),
        ("vpc.spec.enforceSecurityGroups.x", "Vpc.spec.enforceSecurityGroups has no field x (known: none)"),
        ("vpcendpont", "unknown kind 'vpcendpont' (did you mean vpcendpoints?)"),
        ("pod.spec", "Pod is a kind of Kubernetes (try: kubectl explain pod.spec)"),
    ],
)
def test_a_wrong_path_is_one_line_with_what_exists(path: str, cause: str):
    result = CliRunner().invoke(app, ["explain", path])
    assert (result.exit_code, result.stderr) == (2, f"error: explain: {cause}\n")
