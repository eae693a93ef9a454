"""`juneau crds` and `juneau explain`: the CRDs and the field reference of juneau's kinds."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Annotated

import typer

from juneau.cli import completion
from juneau.cli.lab import Name, Services, named
from juneau.cli.terminal_output import FAILED, USAGE, fail, handled


def register(app: typer.Typer) -> None:
    app.command()(crds)
    app.command()(handled(explain))


def crds(
    output_dir: Annotated[
        Path | None, typer.Option(metavar="DIR", help="Write a file for each kind into this directory.")
    ] = None,
) -> None:
    """Print the CustomResourceDefinitions of juneau's kinds.

    Install them with `kubectl apply -f -`.
    """
    from juneau.control.api.discovery.crds import crd_files

    if output_dir is None:
        print("---\n".join(crd_files().values()), end="")
        return
    try:
        output_dir.mkdir(parents=True, exist_ok=True)
        for name, text in crd_files().items():
            (output_dir / name).write_text(text, encoding="utf-8")
    except OSError as error:
        fail(f"crds: {error.filename}: {(error.strerror or str(error)).lower()}", FAILED)


def explain(
    path: Annotated[
        str,
        typer.Argument(
            metavar="KIND[.FIELD]...",
            autocompletion=completion.kinds,
            help="For example vpcendpoint.spec.service.",
        ),
    ],
    services: Services = None,
    lab: Name = "lab",
) -> None:
    """Describe a kind of juneau, or one of its fields.

    vpc.spec.virtualServices has the settings of services: of the installed ones, and of those that --service
    names, here or when the running lab was started.
    """
    from juneau.control.api.discovery.explain import explain as describe
    from juneau.lab.state import StateDir
    from juneau.worker.load import load_services
    from juneau.worker.members import claim_of

    state = StateDir(named(lab).state_dir).read() if os.geteuid() == 0 else None
    references = services or (state.services if state else ())
    try:
        print(describe(path, list(map(claim_of, load_services(references)))))
    except ValueError as error:
        fail(f"explain: {error}", USAGE)
