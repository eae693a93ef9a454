"""The application of tests/lab/shop, as `helm template` writes it for two tenants."""

from __future__ import annotations

import subprocess
from pathlib import Path

from tests.manifests.manifest_text import subnet, vpc

CHART = Path(__file__).parents[1] / "lab/shop"
HELM = Path(__file__).parents[2] / "scripts/helm"
TENANTS = ("shop-blue", "shop-green")


def missing_helm() -> str:
    """Return why Helm does not run here; "" if it does."""
    done = subprocess.run([HELM, "version"], capture_output=True, text=True, check=False)
    return done.stderr.strip() if done.returncode else ""


def write(folder: Path) -> list[str]:
    """Write a file with the networks, which have the same addresses, and one for each tenant."""
    networks = []
    for name in TENANTS:
        label = f"labels: {{juneau.loutres.me/subnet: {name}}}"
        networks += [vpc(name, "{service: {consume: true}}"), subnet(name, name)]
        networks.append(f"apiVersion: v1\nkind: Namespace\nmetadata: {{name: {name}, {label}}}\n")
    texts = {"networks": "---\n".join(networks)}
    for name in TENANTS:
        values = ["--values", CHART / "commands.yaml", "--set", f"greeting=hello {name},password={name}"]
        command = [HELM, "template", "shop", CHART, "--namespace", name, *values]
        texts[name] = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True).stdout
    for name, text in texts.items():
        (folder / f"{name}.yaml").write_text(text)
    return [str(folder / f"{name}.yaml") for name in texts]
