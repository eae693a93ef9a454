"""Shortens the start of the commands for a lab's objects, which spend most of their time on imports.

The settings hold for the whole process. That is safe only because these commands talk to nothing but a Unix
socket, run no code of users, and start no other program.
"""

from __future__ import annotations

import gc
import os
from typing import Final

COMMANDS: Final = frozenset({"apply", "delete", "describe", "get", "wait"})
_YOUNG_OBJECTS: Final = 500_000
"""The new objects that start a garbage collection: more than the imports make. `get --watch` still
collects.
"""


def configure() -> None:
    """Call this before aiohttp and the resources are imported."""
    gc.set_threshold(_YOUNG_OBJECTS)

    # Importing aiohttp parses every certificate of this file, twice.
    os.environ["SSL_CERT_FILE"] = os.devnull

    # A command uses few kinds, so each model builds its validator when it is first needed.
    from pydantic import BaseModel

    BaseModel.model_config["defer_build"] = True
