"""`juneau new-service`: scaffolds a package with a service."""

from __future__ import annotations

import keyword
import re
from importlib.util import find_spec
from pathlib import Path
from typing import Annotated, Final

import typer

from juneau.cli.terminal_output import FAILED, USAGE, fail, handled, warn

_NAME: Final = re.compile(r"[a-z][a-z0-9]*(-[a-z0-9]+)*")
_PLACES: Final = Path(__file__).with_name("template"), Path(__file__).parents[2] / "examples" / "tally"
"""The template's directory in an installed package, and in a clone. Its service is called `tally`."""
_WEB_PLACES: Final = tuple(place.with_name(f"{place.name}-web") for place in _PLACES)


def register(app: typer.Typer) -> None:
    app.command()(new_service)


@handled
def new_service(
    name: Annotated[str, typer.Argument(help="Name of the service: lower-case letters, digits and '-'.")],
    web: Annotated[
        bool, typer.Option("--web", help="Write a FastAPI application, not a TCP handler.")
    ] = False,
) -> None:
    """Create a directory NAME with a service, its settings, its tests and two VPCs to try it in."""
    from juneau.services.packages import built_in

    module = name.replace("-", "_")
    if not _NAME.fullmatch(name) or len(name) > 40:
        fail(f"new-service {name}: use lower-case letters and digits, and '-' between them", USAGE)
    if keyword.iskeyword(module) or find_spec(module) is not None:
        fail(f"new-service {name}: Python has a module {module} already (choose another name)", USAGE)
    if name in ("dns", "service", "virtual-service"):
        fail(f"new-service {name}: juneau uses this name (choose another one)", USAGE)
    if name in built_in().names:  # not refused: the test kit and `serve --local` can run it
        warn(f"new-service {name}: a built-in service has this name, so no lab or cluster can run yours")
    directory = Path(name)
    names = _names(name, module)
    places = _WEB_PLACES if web else _PLACES
    template = next(place for place in places if place.is_dir())
    pattern = re.compile("|".join(map(re.escape, names)))
    try:
        directory.mkdir()
        for source in sorted(filter(Path.is_file, template.iterdir())):
            target = directory / source.name.replace("tally", module)
            text = source.read_text(encoding="utf-8")
            target.write_text(pattern.sub(lambda found: names[found[0]], text), encoding="utf-8")
            print(target)
    except FileExistsError:
        fail(f"new-service {name}: the directory {directory} exists already", USAGE)
    except OSError as error:
        fail(f"new-service {name}: {error.filename}: {error.strerror or error}", FAILED)


def _names(name: str, module: str) -> dict[str, str]:
    """Map each spelling of the template's name `tally` to its replacement for the new service.

    Longer texts come first, so that they match first.
    """
    class_ = name.title().replace("-", "")
    return {
        '"tally:Tally"': f'"{module}:{class_}"',
        "from tally": f"from {module}",
        "tally.py": f"{module}.py",
        "TALLY": module.upper(),
        "Tally": class_,
        "tally": name,
    }
