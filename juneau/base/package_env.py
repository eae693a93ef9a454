"""Environment variables that are set for only one package of services.

JUNEAU_SERVICE_ENV carries those of all packages, from `--service-env` to each process of a lab that imports
a package.
"""

from __future__ import annotations

import json
import os
import re
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

VARIABLE: Final = "JUNEAU_SERVICE_ENV"
"""The environment variable whose value is JSON of the form {"PACKAGE": {"NAME": "VALUE"}}."""
_NAME: Final = re.compile(r"[A-Za-z_][A-Za-z0-9_]*")


def normalized(package: str) -> str:
    """Return a package's name as pip compares it (PEP 503). Of a path, only the file's name without `.py`
    counts: `src/My_Service.py` becomes `my-service`.
    """
    return re.sub(r"[-_.]+", "-", Path(package).name.removesuffix(".py")).lower()


def check_variable(name: str) -> None:
    """Raise ValueError if `name` is not a valid name of an environment variable, or starts with `PYTHON`,
    `LD_` or `JUNEAU_SERVICE_`.
    """
    if not _NAME.fullmatch(name):
        raise ValueError(f"{name!r} is not the name of a variable")
    if name.startswith(("PYTHON", "LD_")):
        raise ValueError(f"{name} would have no effect, because Python has started when it is set")
    if name.startswith("JUNEAU_SERVICE_"):
        raise ValueError(f"juneau sets {name} itself")


def variables() -> dict[str, dict[str, str]]:
    """Return the variables of all packages, by the packages' `normalized` names. Raises ValueError if
    JUNEAU_SERVICE_ENV is malformed or has a forbidden variable.
    """
    try:
        found = json.loads(os.environ.get(VARIABLE) or "{}")
        result = {normalized(package): dict(each.items()) for package, each in found.items()}
    except (ValueError, AttributeError):
        raise ValueError(f'{VARIABLE}: not of the form {{"PACKAGE": {{"NAME": "VALUE"}}}}') from None
    for package, each in result.items():
        for name, value in each.items():
            check_variable(name)
            if not isinstance(value, str):
                raise ValueError(f"{VARIABLE}: {name} of {package} is {value!r}, allowed a string")
    return result


def environment_for(package: str) -> dict[str, str]:
    """Return a copy of this process's environment in which JUNEAU_SERVICE_ENV has only the variables of
    `package`. Start that package's worker with it.
    """
    name = normalized(package)
    return {**os.environ, VARIABLE: json.dumps({name: variables().get(name, {})})}


def set_variables(package: str) -> None:
    """Set the variables of `package` permanently, and remove JUNEAU_SERVICE_ENV. A worker calls this."""
    os.environ.update(variables().get(normalized(package), {}))
    os.environ.pop(VARIABLE, None)
    time.tzset()


@contextmanager
def variables_of(package: str) -> Iterator[None]:
    """Set the variables of a package for the duration of a `with` block. Raises ValueError if
    JUNEAU_SERVICE_ENV is invalid.
    """
    own = variables().get(normalized(package), {})
    before = {name: os.environ[name] for name in own if name in os.environ}
    os.environ.update(own)
    try:
        yield
    finally:
        for name in own:
            os.environ.pop(name, None)
        os.environ.update(before)
