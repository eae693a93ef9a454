"""Images that scripts/oci_archive.py writes are as the OCI's specification and containerd want them."""

from __future__ import annotations

import gzip
import hashlib
import io
import json
import os
import runpy
import subprocess
import sys
import tarfile
from pathlib import Path
from typing import Any

import pytest

ROOT = Path(__file__).parents[2]
SCRIPT = ROOT / "scripts/oci_archive.py"


def run(*arguments: str | Path) -> None:
    subprocess.run([sys.executable, SCRIPT, *arguments], check=True)


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    root = tmp_path / "root"
    (root / "bin").mkdir(parents=True)
    (root / "bin/sh").write_bytes(b"\x7fELF")
    (root / "bin/sh").chmod(0o4755)
    (root / "bin/dash").hardlink_to(root / "bin/sh")
    (root / "lib").symlink_to("bin")
    os.mkfifo(root / "pipe")
    return root


def image(folder: Path, out: Path, name: str = "juneau:1") -> dict[str, bytes]:
    """Return the files of an archive with one layer."""
    layer = folder.parent / "layer.tar.gz"
    run("layer", folder, layer)
    run("image", out, name, layer, "--config", '{"Cmd": ["sh"]}')
    with tarfile.open(out) as tar:
        files = ((member.name, tar.extractfile(member)) for member in tar)
        return {name: file.read() for name, file in files if file}


def blob(files: dict[str, bytes], descriptor: dict[str, Any]) -> bytes:
    kind, _, digest = descriptor["digest"].partition(":")
    content = files[f"blobs/{kind}/{digest}"]
    assert (hashlib.new(kind, content).hexdigest(), len(content)) == (digest, descriptor["size"])
    return content


def test_an_image_leads_from_its_index_to_its_files(folder: Path, tmp_path: Path):
    files = image(folder, tmp_path / "out.tar")
    assert json.loads(files["oci-layout"]) == {"imageLayoutVersion": "1.0.0"}
    (described,) = json.loads(files["index.json"])["manifests"]
    assert described["annotations"]["io.containerd.image.name"] == "docker.io/library/juneau:1"
    manifest = json.loads(blob(files, described))
    config = json.loads(blob(files, manifest["config"]))
    assert config["config"]["Cmd"] == ["sh"]
    (layer,) = manifest["layers"]
    content = gzip.decompress(blob(files, layer))
    assert config["rootfs"]["diff_ids"] == [f"sha256:{hashlib.sha256(content).hexdigest()}"]
    assert len(config["history"]) == 1, "Podman builds on an image only if each layer has an entry"
    with tarfile.open(fileobj=io.BytesIO(content)) as tar:
        assert tar.getnames() == ["bin", "bin/dash", "bin/sh", "lib"]
        assert tar.getmember("bin/dash").mode == 0o4755
        assert tar.getmember("bin/sh").linkname == "bin/dash"
        assert tar.getmember("lib").linkname == "bin"


def test_the_same_folder_gives_the_same_bytes(folder: Path, tmp_path: Path):
    image(folder, tmp_path / "a.tar")
    os.utime(folder / "bin/sh", (1, 1))
    image(folder, tmp_path / "b.tar")
    assert (tmp_path / "a.tar").read_bytes() == (tmp_path / "b.tar").read_bytes()


@pytest.mark.parametrize(
    ("name", "full"),
    [
        ("juneau/tools:1", "docker.io/juneau/tools:1"),
        ("localhost/pause:1", "localhost/pause:1"),
        ("registry.example:5000/juneau", "registry.example:5000/juneau"),
    ],
)
def test_containerd_finds_an_image_by_its_full_name(folder: Path, tmp_path: Path, name: str, full: str):
    (described,) = json.loads(image(folder, tmp_path / "out.tar", name)["index.json"])["manifests"]
    assert described["annotations"]["io.containerd.image.name"] == full


def test_images_of_two_architectures_get_one_name_and_digest(folder, tmp_path, monkeypatch):
    script, layer = runpy.run_path(str(SCRIPT)), tmp_path / "layer"
    script["pack"](folder, layer)
    for machine in ("x86_64", "aarch64"):
        monkeypatch.setattr("platform.machine", machine.__str__)
        script["write"](tmp_path / machine, "juneau:1", [layer], {})
    run("merge", out := tmp_path / "x86_64", out, tmp_path / "aarch64")
    with tarfile.open(out) as tar:
        files = {member.name: tar.extractfile(member).read() for member in tar}
    [whole] = json.loads(files["index.json"])["manifests"]
    assert whole["annotations"]["org.opencontainers.image.ref.name"] == "juneau:1"
    for each, name in zip(json.loads(blob(files, whole))["manifests"], ("amd64", "arm64"), strict=True):
        manifest = json.loads(blob(files, each))
        assert (
            each["platform"]["architecture"]
            == json.loads(blob(files, manifest["config"]))["architecture"]
            == name
        )
        assert blob(files, manifest["layers"][0]) == layer.read_bytes()
