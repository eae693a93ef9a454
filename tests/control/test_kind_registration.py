"""The `Registration` of each kind is consistent, and the chart's lists of kinds are generated from it."""

from __future__ import annotations

from inspect import signature
from pkgutil import resolve_name

import pytest
import yaml

from juneau.control.api import resources as res
from juneau.control.api.admission import RULES, Admission, Denied
from juneau.control.api.cluster_settings import Installation
from juneau.control.api.discovery.crds import CUSTOM_KINDS
from juneau.control.api.graph.object_index import Objects
from juneau.control.controllers.bootstrap import CONTROLLERS
from scripts import chart_kinds

TEMPLATES = {path.name: path.read_text() for path in chart_kinds.TEMPLATES.glob("*.yaml")}


@pytest.mark.parametrize("kind", res.ALL, ids=lambda kind: kind.__name__)
def test_a_registration_names_code_for_its_own_kind(kind: type[res.Resource]):
    """mypy does not see these names."""
    registration = kind.registration
    controllers = [each for each in CONTROLLERS if each.kind is kind]
    assert controllers == ([resolve_name(registration.controller)] if registration.controller else [])
    if registration.admission:
        _, new, _, _ = signature(RULES[kind.__name__]).parameters.values()
        assert new.annotation.rpartition(".")[2] == kind.__name__


def test_exactly_the_custom_resources_that_users_write_have_a_role():
    with_role = {kind for kind in res.ALL if kind.registration.user_role}
    of_cluster_admins = {res.ServicePackage}
    assert with_role == set(CUSTOM_KINDS) & set(res.USER_KINDS) - of_cluster_admins


def test_the_chart_is_up_to_date():
    for name, text in TEMPLATES.items():
        assert chart_kinds.updated(text) == text, f"{name}: run scripts/manifests"


def test_the_chart_uses_every_generated_list():
    for name in chart_kinds.lists():
        assert any(f": {name}\n" in text for text in map(_generated_comments, TEMPLATES.values())), name


def _generated_comments(text: str) -> str:
    return "".join(line for line in text.splitlines(keepends=True) if "# generated" in line)


def test_a_changed_registration_changes_rbac_rules_and_admission_policies(monkeypatch: pytest.MonkeyPatch):
    changed = res.NATGateway.registration._replace(controller_verbs=("patch", "delete"))
    monkeypatch.setattr(res.NATGateway, "registration", changed)
    role = next(yaml.safe_load_all(chart_kinds.updated(TEMPLATES["rbac.yaml"])))
    verbs = {verb for rule in role["rules"] if "natgateways" in rule["resources"] for verb in rule["verbs"]}
    assert verbs == {"patch", "delete"}
    policy = next(yaml.safe_load_all(chart_kinds.updated(TEMPLATES["role-policies.yaml"])))
    assert "'allocationpools', 'natgateways'," in policy["spec"]["validations"][1]["expression"]


def test_a_kind_without_a_validation_function_gets_the_generic_checks(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.delitem(RULES, "NATGateway")
    old, new = (
        res.NATGateway(metadata=res.ObjectMeta(name="egress"), spec=res.NATGatewaySpec(vpc=vpc))
        for vpc in ("blue", "green")
    )
    with pytest.raises(Denied, match=r"spec\.vpc"):
        Admission(Installation())(Objects(), new, old)
