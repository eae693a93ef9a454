"""Images that the tests make or look into."""

from __future__ import annotations

import json
import re
import shutil
import subprocess
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

from e2e.cluster.client import Client, prepare
from tests.docs.doc_blocks import ROOT

PYTHON: Final = "docker.io/library/python:3"
"""The image of the manual's examples."""
_PACK: Final = ROOT / "scripts" / "oci_archive.py"


def pack(name: str, folder: Path, *below: Path) -> Path:
    """Return the archive of an image that has the content of `folder` on top of the layers `below`."""
    image = folder.with_suffix(".tar")
    subprocess.run([_PACK, "image", image, name, *below, layer(folder)], check=True)
    return image


def layer(folder: Path) -> Path:
    archive = folder.with_suffix(".tar.gz")
    subprocess.run([_PACK, "layer", folder, archive], check=True)
    return archive


def tools_with(name: str, folder: Path, *programs: str, directories: Sequence[str] = ()) -> Path:
    """Return the tools' image with these programs of this machine, and the libraries that it lacks."""
    (tools,) = (each for each in prepare()[1] if each.name == "tools.tar")
    below = layers(tools, folder)
    present = subprocess.check_output(["tar", "-tzf", below[0]], text=True)
    top = folder / "programs"
    for place in ("usr/bin", "usr/lib", *directories):
        (top / place).mkdir(parents=True)

    for program in map(shutil.which, programs):
        shutil.copy(program, top / "usr/bin")
        needed = subprocess.run(
            ["ldd", program], capture_output=True, text=True, check=False
        )  # it may be static
        for library, path in re.findall(r"(\S+) => (/\S+)", needed.stdout):
            if f"/{library}\n" not in present:
                shutil.copy(path, top / "usr/lib" / library)
    return pack(name, top, *below)


def tag_tools(cluster: Client, *names: str) -> None:
    """Let the image `localhost/tools:1` stand in for the images `names` on each node."""
    for node in cluster.nodes:
        node.run("ctr", "-n=k8s.io", "images", "tag", "--force", "localhost/tools:1", *names)


def layers(image: Path, folder: Path) -> list[Path]:
    """Write the layers of an image into `folder`, and return them, the lowest first."""
    subprocess.run(["tar", "-x", f"--directory={folder}", "-f", image], check=True)
    return [folder / name for name in _json(image, "manifest.json")[0]["Layers"]]


def manifest(image: Path) -> tuple[str, str]:
    """Return the name that containerd gives to the image, and its digest."""
    [found] = _json(image, "index.json")["manifests"]
    return found["annotations"]["io.containerd.image.name"], found["digest"]


def _json(image: Path, name: str) -> Any:
    return json.loads(subprocess.check_output(["tar", "-xOf", image, name]))
