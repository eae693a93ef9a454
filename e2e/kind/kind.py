"""Wraps the `kind` CLI and the container engine (Docker or Podman) that runs its nodes."""

from __future__ import annotations

import json
import os
import subprocess
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

import yaml

from e2e.cluster.client import Host, made_by

_HERE: Final = Path(__file__).parent
_PROVIDER: Final = "KIND_EXPERIMENTAL_PROVIDER"


class Failed(Exception):
    """An error whose message tells the user how to fix it."""


class Kind:
    """One cluster, which need not exist."""

    def __init__(self, name: str) -> None:
        self.name, self.engine = name, _engine()
        self._program = made_by("e2e/kind/program", "kind")

    def create(self, *options: str, networking: Mapping[str, Any] | None = None) -> None:
        """`options`: flags of `kind create cluster`. `networking`: overrides that section of cluster.yaml."""
        configuration = yaml.safe_load((_HERE / "cluster.yaml").read_text())
        configuration["networking"] |= networking or {}
        image = os.environ.get("KIND_IMAGE") or self._own_image()
        self.run(
            "create", "cluster", f"--image={image}", "--config=-", *options, text=json.dumps(configuration)
        )

    def nodes(self) -> list[Host]:
        """Return the nodes, the control plane first; an empty list if the cluster does not exist."""
        names = sorted(self.run("get", "nodes").split())
        return [Host(name, [self.engine, "exec", "--interactive", name]) for name in names]

    def run(self, *arguments: str, text: str = "") -> str:
        done = subprocess.run(
            [self._program, *arguments, f"--name={self.name}"],
            env=os.environ | {_PROVIDER: self.engine},
            input=text,
            stdout=subprocess.PIPE,
            stderr=None if arguments[0] == "create" else subprocess.PIPE,  # show the progress of `create`
            text=True,
            check=False,
        )
        if done.returncode:
            raise Failed(f"kind {' '.join(arguments[:2])}: {done.stderr or 'failed, as it says above'}")
        return done.stdout

    def _own_image(self) -> str:
        archive = made_by("e2e/kind/node-image")
        name = f"localhost/juneau-node:{archive.stem}"
        if not _succeeds(self.engine, "image", "inspect", name):
            subprocess.run([self.engine, "load", "--quiet", f"--input={archive}"], check=True)
        return name


def _engine() -> str:
    done = subprocess.run([_HERE / "engine"], capture_output=True, text=True, check=False)
    if done.returncode:
        raise Failed(done.stderr.strip())
    return done.stdout.strip()


def _succeeds(*command: str) -> bool:
    return subprocess.run(command, capture_output=True, check=False).returncode == 0
