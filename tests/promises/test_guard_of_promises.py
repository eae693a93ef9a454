"""The guard of `make check`, on a copy of the checkout without git in which promises are broken."""

import os
import shutil
import subprocess
import sys

import pytest

from scripts.promises import commands, python_api, releases, schemas
from tests.docs.doc_blocks import ROOT

RELEASES, RELEASE = "tests/promises/releases", "129327f"
COPIED = ("juneau", "bpf", "deploy/chart", "deploy/tenant", "examples", "scripts/promises", RELEASES)
COPIED += ("packages",)


class Copy:
    def __init__(self, path):
        self.path = path
        for name in COPIED:
            shutil.copytree(ROOT / name, path / name)
        shutil.copy(ROOT / "pyproject.toml", path)

    def change(self, name, old, new):
        """`name` may have wildcards. Exactly one of these files must have the text."""
        [file] = [each for each in self.path.glob(name) if old in each.read_text()]
        file.write_text(file.read_text().replace(old, new))

    def move_module(self, old, new):
        (self.path / f"{old.replace('.', '/')}.py").rename(self.path / f"{new.replace('.', '/')}.py")
        for file in self.path.glob("juneau/**/*.py"):
            if old in (text := file.read_text()):
                file.write_text(text.replace(old, new))

    def guard(self, *options):
        """Return the exit status and what is broken of RELEASE."""
        command = [sys.executable, "-m", "scripts.promises", *options]
        environment = os.environ | {"PYTHONPATH": str(self.path)}
        done = subprocess.run(command, cwd=self.path, env=environment, capture_output=True, text=True)
        assert not done.stderr
        others = tuple(f"{each.name}:" for each in (ROOT / RELEASES).iterdir() if each.name != RELEASE)
        lines = [line for line in done.stdout.splitlines() if not line.startswith(("promises:", *others))]
        return done.returncode, {line.removeprefix(f"{RELEASE}: ") for line in lines}


@pytest.fixture
def copy(tmp_path):
    return Copy(tmp_path)


@pytest.mark.slow
def test_it_fails_for_each_break_and_for_no_addition(copy):
    copy.change("juneau/testing/strategies.py", "def conversations(", "def talks(")
    copy.change("juneau/cli/*.py", '"--listening", "-l"', '"--listeners", "-l"')
    copy.change("deploy/chart/values.yaml", "  drainSeconds:", "  endSeconds:")
    copy.change("deploy/chart/values.schema.json", '"drainSeconds"', '"endSeconds"')
    copy.change("deploy/chart/definitions/subnets.yaml", "maxProperties: 64", "maxProperties: 8")
    copy.change("juneau/node/observe/*.py", '"event_loop_lag_seconds"', '"loop_lag_seconds"')
    copy.change("juneau/control/webhooks/*.py", 'web.post("/validate"', 'web.post("/check"')
    copy.change("juneau/model/policy.py", "def is_shared(annotation: str", "def is_shared(annotation, a=1")
    copy.change("deploy/chart/definitions/vpcs.yaml", "maxProperties: 64", "maxProperties: 65")
    # This module is private, although `juneau.services` exports its classes. So it needs no alias.
    copy.move_module("juneau.services.limits", "juneau.services.quotas")
    with (copy.path / RELEASES / RELEASE / "exceptions.txt").open("a") as exceptions:
        exceptions.write("chart: values.old: removed\n")
    assert copy.guard("--no-lab") == (
        1,
        {
            "python: juneau.testing.strategies.conversations: removed",
            "commands: juneau conns --listening: removed",
            "chart: values.node.drainSeconds: removed",
            "resources: juneau.loutres.me/v1alpha1 Subnet.spec.virtualServices: maxProperties was 64, is 8",
            "resources: juneau.loutres.me/v1alpha1 Subnet.spec.allowedNamespaces.matchLabels:"
            " maxProperties was 64, is 8",
            "names: route /validate: removed",
            "names: metric event_loop_lag_seconds: removed",
            f"{RELEASES}/{RELEASE}/exceptions.txt: remove this line, which matches nothing:"
            " chart: values.old: removed",
        },
    )


def test_the_values_of_the_tenant_chart_are_guarded(tmp_path, monkeypatch):
    promised = schemas.chart()
    changed = shutil.copytree(ROOT / "deploy/tenant", tmp_path / "tenant")
    values = changed / "values.yaml"
    values.write_text(values.read_text().replace("role: edit", "role: view"))
    monkeypatch.setattr(schemas, "_TENANT_CHART", changed)

    [broken] = schemas.breaks(promised, schemas.chart())
    assert broken.startswith("tenant.role: default")


@pytest.mark.root
@pytest.mark.slow
def test_a_lab_shows_changed_json_routes_and_labels(copy):
    """All these words are still somewhere in the source."""
    copy.change("juneau/node/observe/connections.py", '"subnet": pod.subnet', '"place": pod.subnet')
    copy.change("juneau/node/observe/control_socket.py", '"remnants": lambda', '"remains": lambda')
    copy.change("juneau/node/observe/metrics.py", '("reason",), dropped', '("why",), dropped')
    status, broken = copy.guard()
    assert status == 1
    assert broken >= {
        "json: juneau conns: [].subnet: removed",
        "routes: GET /v1/conns: [].subnet: removed",
        "routes: GET /v1/remnants: removed",
        "metrics: juneau_plane_events_total{reason}: removed",
    }


@pytest.mark.parametrize(
    ("wide", "narrow"),
    [
        ({"type": ["integer", "string"]}, {"type": ["integer"]}),
        ({}, {"type": ["integer"]}),
        ({"enum": ["a", "b"]}, {"enum": ["a"]}),
        ({}, {"enum": ["a"]}),
        ({"maxLength": 9}, {"maxLength": 8}),
        ({}, {"maxItems": 8}),
        ({"minimum": 0}, {"minimum": 1}),
        ({}, {"minimum": 0}),
        ({}, {"exclusiveMinimum": 0}),
        ({}, {"pattern": "^a"}),
        ({"pattern": "^a$|^b$"}, {"pattern": "^a$"}),
        ({}, {"required": ["a"]}),
        ({"rules": ["a"]}, {"rules": ["a", "b"]}),
        ({}, {"additionalProperties": False}),
        ({"x-kubernetes-preserve-unknown-fields": True}, {}),
        ({"shortNames": ["a"]}, {}),
        ({"multiple": True}, {}),
    ],
)
def test_a_schema_may_get_wider_but_not_narrower(wide, narrow):
    assert len(list(schemas.breaks({"field": wide}, {"field": narrow}))) == 1
    assert not list(schemas.breaks({"field": narrow}, {"field": wide, "new": {}}))


@pytest.mark.parametrize("key", ["default", "pattern", "scope", "takes", "used", "x-kubernetes-list-type"])
def test_other_keywords_must_stay(key):
    assert list(schemas.breaks({"f": {key: 1}}, {"f": {key: 2}})) == [f"f: {key} was 1, is 2"]


@pytest.mark.parametrize(
    ("name", "promised", "expected"),
    [
        ("model.policy.may_call", "def(service, caller)", "parameter was added as required: owner"),
        ("model.policy.may_call", "def(caller, service, owner)", "positional parameter was moved: caller"),
        ("model.policy.may_call", "def(service, caller, owner, more=1)", "parameter was removed: more"),
        ("model.policy.may_call", "async def(service, caller, owner)", "was `async def`, is `def`"),
        ("model.cluster.Vpc", "class(name, vpc_id, nat_source_subnet='a')", "parameter default was changed"),
        ("model.cluster.DEFAULT_VPC", "value = 'main'", "was `value = 'main'`, is `value = 'default'`"),
        ("services.LoadError", "class(*args) of ValueError", "is no ValueError any more"),
        ("netstack.stack.Stack.nothing", "value", "removed"),
        ("nothing.Stack", "class()", "removed"),
    ],
)
def test_changes_of_python_names(name, promised, expected):
    assert next(python_api.breaks({f"juneau.{name}": promised})).startswith(f"juneau.{name}: {expected}")


def test_attributes_of_instances_and_forwarded_names_count():
    promised = {"juneau.netstack.stack.Stack.counters": "value", "juneau.services.service_mac": "value"}
    assert not list(python_api.breaks(promised))


@pytest.mark.slow
def test_a_release_promises_the_flags_and_fields_of_the_credential_proxy(copy):
    lists = {"python": {}, "names": {}, "credential-proxy": commands.credential_proxy()}
    releases.append(copy.path / RELEASES, "next", lists)
    copy.change(
        "packages/*/*/cli.py",
        "    days: Annotated[int, typer.Option(",
        '    days: Annotated[int, typer.Option("--lifetime", ',
    )
    copy.change("packages/*/*/rules_file.py", "    ca_file: ", "    ca: ")
    done = subprocess.run(
        [sys.executable, "-m", "scripts.promises", "--no-lab"], cwd=copy.path, capture_output=True, text=True
    )
    assert [line for line in done.stdout.splitlines() if line.startswith("next:")] == [
        "next: credential-proxy: juneau-credential-proxy certificates --days: removed",
        "next: credential-proxy: rules.toml HostEntry.ca_file: removed",
    ]
