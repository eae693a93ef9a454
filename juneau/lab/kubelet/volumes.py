"""The directories of a Pod's volumes. Everything here blocks: call it in a thread."""

from __future__ import annotations

import os
from collections.abc import Mapping
from pathlib import Path
from tempfile import NamedTemporaryFile

from juneau.lab.pods.env_and_files import VolumeFile
from juneau.lab.pods.launch_plan import PodPlan


def make(plan: PodPlan, directory: Path, claims: Path) -> None:
    """`directory`: of the Pod; `claims`: for the volumes that outlive it. Raises OSError."""
    (directory / "volumes").mkdir(exist_ok=True)
    for volume, claim in plan.claims.items():
        (claims / claim).mkdir(parents=True, exist_ok=True)
        (directory / "volumes" / volume).symlink_to((claims / claim).absolute())
    write(directory, plan, {})


def write(directory: Path, plan: PodPlan, old: Mapping[str, Mapping[str, VolumeFile]]) -> None:
    """Replace the `old` files of volumes by those of `plan`. Each file is replaced atomically. Raises
    OSError."""
    if plan.has_secrets:
        directory.chmod(0o700)
    for volume in plan.files.keys() | old.keys():
        root, files, before = directory / "volumes" / volume, plan.files.get(volume, {}), old.get(volume, {})
        for path in before.keys() - files.keys():
            (root / path).unlink(missing_ok=True)
        for path, file in files.items():
            if file != before.get(path):
                with NamedTemporaryFile(dir=directory, delete=False) as temporary:
                    temporary.write(file.content)
                    os.fchmod(temporary.fileno(), file.mode)
                (root / path).parent.mkdir(parents=True, exist_ok=True)
                os.replace(temporary.name, root / path)
