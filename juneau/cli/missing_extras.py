"""Reports the version, or a missing extra, when the command's dependencies are not installed."""

import os
import sys
from typing import NoReturn

from juneau import __version__


def version() -> str:
    from juneau.node.process.doctor import build

    return f"juneau {__version__} ({build()})"


def extra_of(command: str) -> str:
    """Return the pip extras, separated by commas, that install everything that a sub-command may need."""
    extras = {"controller": "cluster", "webhook": "cluster", "node": "cluster,node", "worker": "worker"}
    return extras.get(command, "lab")


def explain(missing: ModuleNotFoundError, extra: str) -> NoReturn:
    """Exit with a line that names the missing package, and the pip extra `extra` that installs it.

    If the missing module is part of juneau itself, raise `missing` instead.
    """
    package = (missing.name or "juneau").partition(".")[0]
    if package == "juneau":
        raise missing
    remedy = "install juneau with its dependencies"
    if extra:
        remedy = f"the command needs the extra `{extra}`; in a clone of juneau: pip install '.[{extra}]'"

    cause = "is not installed"
    unreadable = next(filter(_is_unreadable, sys.path), None)
    if unreadable:  # as after root's installation with umask 077, once `juneau run` has dropped privileges
        cause += f", or it is in {unreadable}, which user {os.geteuid()} cannot read"
    sys.exit(f"error: the Python package {package} {cause} ({remedy})")


def _is_unreadable(directory: str) -> bool:
    try:
        os.listdir(directory)
    except OSError as error:
        return isinstance(error, PermissionError)
    return False
