"""The commands of the manual, by default those that install, upgrade and remove juneau."""

from __future__ import annotations

import os
import shlex
import subprocess
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

import yaml

from e2e.cluster.client import Client
from tests.docs.doc_blocks import ROOT, block, page_of_install
from tests.e2e.packages import RUN_IMAGE

_PAGE: Final = "docs/operate/install.md"
_DOCKER_RUN: Final = """docker() {{
  while [[ $1 == run || $1 == -* ]]; do shift; done
  {run} "--env=INPUT=$(cat)" "$1" "run-$RANDOM$RANDOM" sh -c 'printf %s "$INPUT" | "$@"' - "${{@:2}}"
}}
"""
"""The first node runs an image in the place of Docker. ctr may miss the end of its own input."""
VALUES_OF_PHASE: Final[dict[str, Any]] = {}
"""The chart values that the phase of the running test needs. conftest.py sets them."""


def follow(
    cluster: Client,
    marker: str,
    page: str | None = None,
    *,
    then: Sequence[str] = (),
    folder: Path | None = None,
    env: dict[str, str] | None = None,
    **values: Any,
) -> str:
    """Run the commands after this marker as an administrator of the cluster, and return their output.

    values.yaml has those of the document, the images of the tests, the phase's values, and `values`. `folder`
    keeps the files that commands write for later ones. The commands after the markers in `then` follow in the
    same shell. Raises RuntimeError.
    """
    page = page or page_of_install(marker)
    path = f"{cluster.programs}:{os.environ['PATH']}"
    environment = os.environ | {"PATH": path, "KUBECONFIG": str(cluster.kubeconfig)} | (env or {})
    script = f'helm() {{ "{ROOT}/scripts/helm" "$@"; }}\n'
    script += _DOCKER_RUN.format(run=shlex.join([*map(str, cluster.nodes[0].enter), *RUN_IMAGE]))
    script += "".join(block(page, each, "sh") for each in (marker, *then))
    given = yaml.safe_load(block(_PAGE, "values", "yaml")) | {"initImage": "localhost/tools:1"}
    given |= VALUES_OF_PHASE
    with tempfile.TemporaryDirectory() as temporary:
        folder = folder or Path(temporary)
        (folder / "values.yaml").write_text(yaml.safe_dump(given | values))
        for name in ("deploy", "examples"):
            if not (folder / name).exists():
                (folder / name).symlink_to(ROOT / name)
        done = subprocess.run(
            [*cluster.enter, "bash", "-euxc", script], cwd=folder, env=environment, stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, timeout=400, check=False,
        )  # fmt: skip
    if done.returncode:
        raise RuntimeError(f"{page}, {marker}: {done.stdout}")
    return done.stdout


def helm_command(cluster):
    """Return the command that runs Helm on the cluster, for a call that the manual does not have."""
    return [*cluster.enter, ROOT / "scripts/helm", f"--kubeconfig={cluster.kubeconfig}"]
