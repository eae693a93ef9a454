"""Each manifest of the manual passes `juneau validate --cluster`, with the servers that its page allows.

A page's manifests are checked together with its earlier ones. For the Vpcs and namespaces that a page takes
for granted, the test adds a tenant.
"""

import re
from textwrap import dedent

import pytest
import yaml
from typer.testing import CliRunner

from juneau.cli.main import app
from tests.cli.simulated_cluster import core, ours
from tests.docs.doc_blocks import ROOT
from tests.programs.credential_proxy_package import SOURCE

pytestmark = pytest.mark.slow

SERVICES = {
    "docs/services/deploy.md": f"{ROOT}/examples/tally/tally.py:Tally",
    "docs/operate/credential-proxy.md": "juneau_credential_proxy.service:CredentialProxy",
}
"""The third-party service that a page installs."""


def manifest_texts(page):
    """Yield the line and the YAML of each code block, or here-document in one, that has manifests."""
    for block in re.finditer(r"^ *```(\w*)\n(.*?)^ *```", page, re.M | re.S):
        language, text = block[1], dedent(block[2])
        if language == "sh":
            documents = re.findall(r"<< ?'?(\w+)'?[^\n]*\n(.*?)^\1$", text, re.M | re.S)
            texts = [re.sub(r"\$\w+", "north", body.replace("$number", "1")) for _, body in documents]
        elif language == "gotemplate":
            texts = [re.sub(r"^\{\{.*\n", "", text, flags=re.M)]
        else:
            texts = [text] if language == "yaml" else []

        line = page.count("\n", 0, block.start()) + 1
        found = [each for each in texts if "apiVersion:" in each or each.startswith("spec:")]
        assert found or "apiVersion:" not in text, f"the manifest at line {line} would not be checked"
        yield from ((line, each) for each in found)


def objects_of(text):
    """Yield the objects of a text. A bare `spec` is that of a Vpc, or of a NATGateway if it names a Vpc."""
    for item in filter(None, yaml.safe_load_all(text)):
        if "kind" in item:
            yield item
        else:
            yield ours("NATGateway" if "vpc" in item["spec"] else "Vpc", "example", **item["spec"])


def tenants_for(items):
    """Yield a Vpc and a Subnet for each Vpc or namespace that the objects use, and those namespaces."""
    namespaces = {item["metadata"].get("namespace") for item in items}
    names = namespaces | {item.get("spec", {}).get("vpc") for item in items}
    for number, name in enumerate(sorted(names - {None, "default"})):
        provider = {"provider": {"natSourceSubnet": name}}
        yield ours("Vpc", name, service=provider, endpointPool={"cidrs": [f"10.91.{number}.0/28"]})
        yield ours("Subnet", name, vpc=name, cidr=f"10.90.{number}.0/24")
        if name in namespaces:
            yield core("Namespace", name, labels={"juneau.loutres.me/subnet": name})
    yield ours("Vpc", "default", endpointPool={"cidrs": ["10.79.0.0/24"]})


def cases():
    for path in sorted([ROOT / "README.md", *(ROOT / "docs").rglob("*.md")]):
        page = str(path.relative_to(ROOT))
        texts = []
        for line, text in manifest_texts(path.read_text()):
            texts = [*texts, text]
            yield pytest.param(page, texts, id=f"{page}:{line}")


def validate_for_a_cluster(texts, options, folder):
    written = [item for text in texts for item in objects_of(text)]
    latest = {}
    for item in (*tenants_for(written), *written):
        latest[item["kind"], item["metadata"].get("namespace"), item["metadata"]["name"]] = item
    (folder / "all.yaml").write_text(yaml.safe_dump_all(latest.values()))

    arguments = ["validate", "--cluster", *options, str(folder / "all.yaml")]
    return CliRunner().invoke(app, arguments, catch_exceptions=False)


@pytest.mark.parametrize(("page", "texts"), list(cases()))
def test_a_default_cluster_admits_the_manifest(page, texts, tmp_path, monkeypatch):
    options = []
    if page in SERVICES:
        monkeypatch.syspath_prepend(SOURCE)
        options.append(f"--service={SERVICES[page]}")
    for servers in re.findall(r"allowedServers: (\[.*?\])", (ROOT / page).read_text()):
        options += [f"--allowed-server={server}" for server in yaml.safe_load(servers)]

    done = validate_for_a_cluster(texts, options, tmp_path)
    assert done.exit_code == 0, done.stderr


@pytest.mark.parametrize("page", ["docs/operate/built-in-services.md", "docs/operate/egress.md"])
def test_the_check_refuses_a_server_that_is_not_allowed(page, tmp_path):
    """So the test above judges with strict tenancy."""
    _, first_manifest = next(manifest_texts((ROOT / page).read_text()))

    done = validate_for_a_cluster([first_manifest], [], tmp_path)

    assert done.exit_code == 2
    assert "allowedServers" in done.stderr
