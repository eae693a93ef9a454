#!/usr/bin/env python3
"""Pack folders into an OCI archive: an image without Docker.

    scripts/oci_archive.py layer FOLDER LAYER.tar.gz
    scripts/oci_archive.py image OUT.tar NAME LAYER.tar.gz… [--config JSON]
    scripts/oci_archive.py merge OUT.tar IMAGE.tar…

Import it with `ctr -n k8s.io images import`, `docker load`, `podman load` or `kind load image-archive`.

The same folder always gives the same bytes, because all files are dated 1970. Python therefore takes its
compiled modules for outdated, unless `compileall --invalidation-mode unchecked-hash` made them.
"""

from __future__ import annotations

import argparse
import gzip
import hashlib
import io
import json
import os
import platform
import tarfile
from collections.abc import Iterable
from pathlib import Path
from typing import Any, Final

_ARCHITECTURES: Final = {"x86_64": "amd64", "aarch64": "arm64"}
_PATH: Final = "PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
_MEDIA_TYPE: Final = "application/vnd.oci.image"


def pack(folder: Path, layer: Path) -> None:
    """Write the content of `folder` into a compressed layer, without devices, pipes and sockets."""
    with (
        layer.open("wb") as file,
        gzip.GzipFile("", "wb", 6, file, mtime=0) as compressed,
        tarfile.open(fileobj=compressed, mode="w|", format=tarfile.PAX_FORMAT) as tar,
    ):
        for path in sorted(folder.rglob("*")):
            tar.add(path, str(path.relative_to(folder)), recursive=False, filter=_normal)


def write(out: Path, name: str, layers: Iterable[Path], config: dict[str, Any]) -> None:
    """Write an image of these layers, the lowest first. `config` is that of OCI, such as {"Cmd": ["sh"]}."""
    with tarfile.open(out, "w", format=tarfile.PAX_FORMAT) as tar:
        blobs = _Blobs(tar)
        described, contents = [], []
        for layer in layers:
            with gzip.open(layer) as content:
                contents.append(f"sha256:{hashlib.file_digest(content, 'sha256').hexdigest()}")
            with layer.open("rb") as file:
                described.append(blobs.add("layer.v1.tar+gzip", file))
        system = {"architecture": _ARCHITECTURES.get(platform.machine(), platform.machine()), "os": "linux"}
        image = {
            "config": {"Env": [_PATH]} | config,
            "rootfs": {"type": "layers", "diff_ids": contents},
            # Podman builds on an image only if its history has an entry for each layer.
            "history": [{"created": "1970-01-01T00:00:00Z"} for _ in contents],
        }
        configured = blobs.add_json("config.v1+json", system | image)
        manifest = blobs.add_json("manifest.v1+json", _manifest(config=configured, layers=described))
        names = {"io.containerd.image.name": _full(name), "org.opencontainers.image.ref.name": name}
        index = {"schemaVersion": 2, "manifests": [manifest | {"platform": system, "annotations": names}]}
        _add(tar, "index.json", _json(index))
        _add(tar, "oci-layout", _json({"imageLayoutVersion": "1.0.0"}))
        older = {
            "Config": _path(configured),
            "RepoTags": [name],
            "Layers": [_path(each) for each in described],
        }
        _add(tar, "manifest.json", _json([older]))  # for `docker load` before version 25


def merge(out: Path, images: Iterable[Path]) -> None:
    """Write one image for several architectures, with the name of the first."""
    manifests = []
    with tarfile.open(out, "w", format=tarfile.PAX_FORMAT) as tar:
        for path in images:
            with tarfile.open(path) as image:
                for member in image:
                    file = image.extractfile(member)
                    if file and member.name == "index.json":
                        manifests += json.load(file)["manifests"]
                    elif member.name not in tar.getnames():
                        tar.addfile(member, file)
        names = [each.pop("annotations") for each in manifests]
        index = {"schemaVersion": 2, "mediaType": f"{_MEDIA_TYPE}.index.v1+json", "manifests": manifests}
        whole = _Blobs(tar).add_json("index.v1+json", index) | {"annotations": names[0]}
        _add(tar, "index.json", _json({"schemaVersion": 2, "manifests": [whole]}))


class _Blobs:
    """The content-addressed blobs of an OCI archive."""

    def __init__(self, tar: tarfile.TarFile) -> None:
        self._tar = tar

    def add(self, kind: str, file: io.BufferedReader | io.BytesIO) -> dict[str, Any]:
        """Return the descriptor."""
        digest = hashlib.file_digest(file, "sha256").hexdigest()
        descriptor: dict[str, Any] = {"mediaType": f"{_MEDIA_TYPE}.{kind}", "digest": f"sha256:{digest}"}
        descriptor["size"] = file.seek(0, io.SEEK_END)
        _add(self._tar, _path(descriptor), file)
        return descriptor

    def add_json(self, kind: str, value: Any) -> dict[str, Any]:
        return self.add(kind, _json(value))


def _manifest(**parts: Any) -> dict[str, Any]:
    return {"schemaVersion": 2, "mediaType": f"{_MEDIA_TYPE}.manifest.v1+json"} | parts


def _path(descriptor: dict[str, Any]) -> str:
    return f"blobs/{descriptor['digest'].replace(':', '/')}"


def _full(name: str) -> str:
    """Return the name that containerd gives to an image: `juneau:1` is `docker.io/library/juneau:1`."""
    registry, slash, _ = name.partition("/")
    if slash and ("." in registry or ":" in registry or registry == "localhost"):
        return name
    return f"docker.io/{name}" if slash else f"docker.io/library/{name}"


def _json(value: Any) -> io.BytesIO:
    return io.BytesIO(json.dumps(value).encode())


def _add(tar: tarfile.TarFile, name: str, file: io.BufferedReader | io.BytesIO) -> None:
    info = tarfile.TarInfo(name)
    info.size = file.seek(0, io.SEEK_END)
    file.seek(0)
    tar.addfile(info, file)


def _normal(info: tarfile.TarInfo) -> tarfile.TarInfo | None:
    info.mtime, info.uname, info.gname = 0, "", ""
    return None if info.isdev() else info


def main() -> None:
    parser = argparse.ArgumentParser(description="Pack folders into an OCI archive.")
    commands = parser.add_subparsers(dest="command", required=True)
    layer = commands.add_parser("layer", help="pack a folder into a layer")
    layer.add_argument("folder", type=Path)
    layer.add_argument("out", type=Path, help="the layer, such as base.tar.gz")
    image = commands.add_parser("image", help="write an archive of one image")
    image.add_argument("out", type=Path, help="the archive, such as juneau.tar")
    image.add_argument("name", help="name of the image, such as juneau:1.2.3")
    image.add_argument("layers", type=Path, nargs="+", help="its layers, the lowest first")
    image.add_argument("--config", type=json.loads, default={}, help='OCI\'s, such as {"Cmd": ["sh"]}')
    merged = commands.add_parser("merge", help="join archives of different architectures")
    merged.add_argument("out", type=Path, help="the archive; it may be one of the others")
    merged.add_argument("images", type=Path, nargs="+")
    given = parser.parse_args()
    new = given.out.with_name(f"{given.out.name}.{os.getpid()}")  # for an atomic rename
    if given.command == "layer":
        pack(given.folder, new)
    elif given.command == "merge":
        merge(new, given.images)
    else:
        write(new, given.name, given.layers, given.config)
    new.replace(given.out)


if __name__ == "__main__":
    main()
