"""The image's Debian: which release it is, and that a release refuses it without updates."""

import os
import shutil
import subprocess

import pytest

from scripts import oci_archive, release
from tests.docs.doc_blocks import ROOT

PACKAGE = "Package: libssl3\nArchitecture: all\nVersion: {}\n"


@pytest.fixture
def image(tmp_path, monkeypatch, require):
    """An image with one package. The directory `archive` stands in for Debian's archives."""
    require("" if shutil.which("apt-get") else "apt-get is not installed")
    files = {
        "usr/lib/os-release": "VERSION_CODENAME=bookworm\n",
        "var/lib/dpkg/status": PACKAGE.format("3.0.9-1") + "Status: install ok installed\n",
    }
    for name, text in files.items():
        path = tmp_path / "root" / name
        path.parent.mkdir(parents=True)
        path.write_text(text)
    oci_archive.pack(tmp_path / "root", tmp_path / "layer")
    oci_archive.write(tmp_path / "image.tar", "juneau:1", [tmp_path / "layer"], {})

    (tmp_path / "archive").mkdir()
    monkeypatch.setattr(
        release, "_sources", {"bookworm": f"deb [trusted=yes] copy:{tmp_path}/archive ./"}.get
    )
    return tmp_path / "image.tar"


@pytest.mark.slow
def test_a_release_needs_the_proof_that_no_package_has_an_update(image, tmp_path):
    def publish(version):
        (tmp_path / "archive/Packages").write_text(PACKAGE.format(version) + "Filename: a.deb\nSize: 1\n")

    with pytest.raises(SystemExit, match="update --error-on=any failed"):
        release.require_updates(image)

    publish("3.0.9-1")
    release.require_updates(image)

    publish("3.0.10-1~deb12u1")
    with pytest.raises(SystemExit, match="lacks Debian's updates of libssl3 "):
        release.require_updates(image)


def test_the_sources_include_the_security_archive(require):
    require("" if shutil.which("apt-get") else "apt-get is not installed")
    suites = [line.split()[-2] for line in release._sources("trixie").splitlines()]
    assert suites == ["trixie", "trixie-updates", "trixie-security"]


@pytest.mark.parametrize(
    ("glibc", "chosen", "status", "text"),
    [
        ("2.36", "", 0, "bookworm 3.11"),
        ("2.41", "", 0, "trixie 3.13"),
        ("2.36", "13", 0, "trixie 3.13"),
        ("2.41", "12", 1, "glibc is too new"),
        ("2.36", "trixie", 1, "allowed 12 or 13"),
    ],
)
def test_the_base_follows_the_machine_unless_it_is_chosen(tmp_path, glibc, chosen, status, text):
    getconf = tmp_path / "getconf"
    getconf.write_text(f"#!/bin/sh\necho glibc {glibc}\n")
    getconf.chmod(0o755)

    env = os.environ | {"PATH": str(tmp_path), "JUNEAU_DEBIAN": chosen}
    done = subprocess.run(
        [ROOT / "scripts/debian-suite"], env=env, capture_output=True, text=True, check=False
    )
    assert done.returncode == status
    assert text in done.stdout + done.stderr
