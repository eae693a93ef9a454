#!/usr/bin/env python3
"""Make all files of a release in dist/release: `make release REPOSITORY=registry.example/juneau`.

Nothing is published. The chart names the image in REPOSITORY by its digest. With OTHER_IMAGE=FILE, the result
of `make image` on another architecture, the image is for both. An image that lacks an update of Debian is
refused.
"""

from __future__ import annotations

import hashlib
import json
import os
import re
import shutil
import subprocess
import sys
import tarfile
import tempfile
from collections.abc import Iterator
from email import message_from_bytes
from pathlib import Path
from typing import Any, Final
from urllib.parse import quote

from juneau import __version__

ROOT: Final = Path(__file__).resolve().parents[1]
_NOTES: Final = """\
# juneau {version}

Made from commit {commit}. `sha256sum --check SHA256SUMS` checks the files.

```sh
skopeo copy --all --preserve-digests oci-archive:juneau-{version}.tar docker://{repository}:{version}
kubectl apply -f namespace.yaml
helm upgrade --install juneau juneau-{version}.tgz --namespace juneau-system --values values.yaml --wait
```

docs/operate/install.md explains the values. The image is `{repository}@{digest}`.
`juneau-tenant-{version}.tgz` is the chart of docs/operate/tenants.md.
`juneau_credential_proxy-{version}-py3-none-any.whl` is the package of docs/operate/credential-proxy.md.
Give pip that file together with a wheel of `juneau_net`, so that pip does not look for juneau on PyPI.

## Changes
{changes}"""


def main(repository: str, out: Path) -> None:
    changes = _changes()
    if (other := os.environ.get("OTHER_IMAGE")) and not (ROOT / other).is_file():
        sys.exit(f"release: OTHER_IMAGE {other} is not a file")
    _check_chart(repository)
    shutil.rmtree(out, ignore_errors=True)
    out.mkdir(parents=True)
    os.environ["JUNEAU_REQUIRE_BPF"] = "1"  # for scripts/build_hook.py

    # The image comes first, so that a refusal does not wait for the wheels.
    with tempfile.TemporaryDirectory() as work:
        unchecked = Path(_run("scripts/image", work))
        require_updates(unchecked)
        if other:
            require_updates(ROOT / other)
            _run("scripts/oci_archive.py", "merge", unchecked, unchecked, other)
        _run("scripts/wheels", out)
        image = Path(shutil.move(unchecked, out))

    describe(image, repository, changes)
    print(*sorted(out.iterdir()), sep="\n")


def require_updates(image: Path) -> None:
    """Exit if Debian has a newer version of a package in the image, or if Debian's archives cannot be read.

    The main archive counts too, because security updates move there at each point release.
    """
    with tarfile.open(image) as archive:
        manifest = json.loads(_read(archive, "manifest.json"))[0]
        architecture = json.loads(_read(archive, manifest["Config"]))["architecture"]
        with tarfile.open(fileobj=archive.extractfile(manifest["Layers"][0])) as debian:
            os_release = _read(debian, "usr/lib/os-release").decode()
            dpkg_status = _read(debian, "var/lib/dpkg/status")

    [suite] = re.findall(r"^VERSION_CODENAME=(\w+)", os_release, re.M)
    outdated = _upgradable(dpkg_status, _sources(suite), architecture)
    if outdated:
        sys.exit(
            f"release: the image for {architecture} lacks Debian's updates of {', '.join(outdated)}"
            " (remove ~/.cache/juneau/image/debian-*, and build it again)"
        )


def _sources(suite: str) -> str:
    return _run("scripts/debian-sources", suite)


def _upgradable(dpkg_status: bytes, sources: str, architecture: str) -> list[str]:
    """Return the packages that apt would upgrade. It downloads new lists, and leaves this machine's alone."""
    with tempfile.TemporaryDirectory() as name:
        work = Path(name)
        work.chmod(0o755)  # apt downloads as another user
        (work / "lists/partial").mkdir(parents=True)
        (work / "empty").mkdir()
        (work / "status").write_bytes(dpkg_status)
        (work / "sources.list").write_text(f"{sources}\n")

        options = {
            "Dir::State": work,
            "Dir::State::status": work / "status",
            "Dir::Cache": work,
            "Dir::Etc::SourceList": work / "sources.list",
            "Dir::Etc::SourceParts": work / "empty",
            # This machine's pins could hide an update.
            "Dir::Etc::Preferences": work / "preferences",
            "Dir::Etc::PreferencesParts": work / "empty",
            "APT::Default-Release": "",
            "APT::Architecture": architecture,
            "APT::Architectures": architecture,
        }
        apt = ["apt-get", *(f"--option={key}={value}" for key, value in options.items())]
        _run(*apt, "update", "--error-on=any")
        plan = _run(*apt, "dist-upgrade", "--simulate")
    return re.findall(r"^Inst (\S+) \[", plan, re.M)


def describe(image: Path, repository: str, changes: str) -> None:
    """Write the chart, the bill of materials, the notes and the checksums beside the image."""
    out = image.parent
    with tarfile.open(image) as archive:
        digest = json.loads(_read(archive, "index.json"))["manifests"][0]["digest"]
        (out / f"juneau-{__version__}.cdx.json").write_text(json.dumps(_bill(archive, digest), indent=1))
    _chart(out, repository, digest)
    shutil.copy(ROOT / "deploy/namespace.yaml", out)
    commit = _run("git", "describe", "--always", "--dirty")
    notes = _NOTES.format(
        version=__version__, commit=commit, repository=repository, digest=digest, changes=changes
    )
    (out / "NOTES.md").write_text(notes)
    sums = [
        f"{hashlib.sha256(file.read_bytes()).hexdigest()}  {file.name}\n" for file in sorted(out.iterdir())
    ]
    (out / "SHA256SUMS").write_text("".join(sums))


def _changes() -> str:
    """Return the section of this version in the changelog."""
    text = (ROOT / "CHANGELOG.md").read_text()
    if found := re.search(rf"^## {re.escape(__version__)}(?: [^\n]*)?\n(.*?)(?=^## |\Z)", text, re.M | re.S):
        return found[1]
    sys.exit(f"release: CHANGELOG.md has no section for this version (add: ## {__version__})")


def _check_chart(repository: str) -> None:
    _run(
        "scripts/helm",
        "template",
        "deploy/chart",
        "-n=juneau-system",
        "--kube-version=1.35.0",
        f"--set=image.repository={repository}",
    )


def _chart(out: Path, repository: str, digest: str) -> None:
    with tempfile.TemporaryDirectory() as work:
        chart = shutil.copytree(ROOT / "deploy/chart", Path(work, "chart"))
        values = (chart / "values.yaml").read_text()
        (chart / "values.yaml").write_text(values.replace("repository: juneau", f"repository: {repository}"))
        with (chart / "Chart.yaml").open("a") as file:
            file.write(f"annotations: {{imageDigest: '{digest}'}}\n")
        _run("scripts/helm", "package", chart, "deploy/tenant", "--destination", out)


def _bill(image: tarfile.TarFile, digest: str) -> dict[str, Any]:
    """Return the Debian and Python packages of the image, in the format CycloneDX."""
    found: list[dict[str, Any]] = []
    for name in json.loads(_read(image, "manifest.json"))[0]["Layers"]:
        with tarfile.open(fileobj=image.extractfile(name), mode="r|gz") as layer:
            found += _packages(layer)
    whole = {
        "type": "container",
        "name": "juneau",
        "version": __version__,
        "purl": f"pkg:oci/juneau@{quote(digest)}",
    }
    return {
        "bomFormat": "CycloneDX",
        "specVersion": "1.6",
        "metadata": {"component": whole},
        "components": found,
    }


def _packages(layer: tarfile.TarFile) -> Iterator[dict[str, Any]]:
    for file in layer:
        if file.name == "etc/debian_version":  # scanners choose their advisories by it
            yield {
                "type": "operating-system",
                "name": "debian",
                "version": _read(layer, file).decode().strip(),
            }
        elif file.name == "var/lib/dpkg/status":
            for fields in map(message_from_bytes, _read(layer, file).strip().split(b"\n\n")):
                if fields["Status"].endswith(" installed"):
                    yield _library("deb/debian", fields["Package"], fields["Version"])
        elif file.name.endswith(".dist-info/METADATA"):
            fields = message_from_bytes(_read(layer, file))
            yield _library("pypi", fields["Name"].lower().replace("_", "-"), fields["Version"])


def _library(kind: str, name: str, version: str) -> dict[str, Any]:
    purl = f"pkg:{kind}/{quote(name)}@{quote(version, safe=':')}"
    return {"type": "library", "name": name, "version": version, "purl": purl}


def _read(archive: tarfile.TarFile, member: str | tarfile.TarInfo) -> bytes:
    file = archive.extractfile(member)
    assert file is not None
    return file.read()


def _run(*command: object) -> str:
    words = list(map(str, command))
    done = subprocess.run(words, cwd=ROOT, stdout=subprocess.PIPE, text=True, check=False)
    if done.returncode:
        sys.exit(f"release: {' '.join(words)} failed")
    return done.stdout.strip()


if __name__ == "__main__":
    if len(sys.argv) != 2 or sys.argv[1].startswith("-"):
        sys.exit(__doc__)
    main(sys.argv[1], ROOT / "dist/release")
