"""The Kubernetes Secret of a package of services, as the package's worker processes see it: a directory with
a file for each key.
"""

from __future__ import annotations

import hashlib
import re
from pathlib import Path
from typing import Final, NoReturn

DIRECTORY: Final = Path("/run/secrets/juneau")
_KEY: Final = re.compile(r"[-._a-zA-Z0-9]{1,253}")
"""The pattern of a Secret's keys in Kubernetes. It ensures that a key that a client has chosen names no file
outside the directory.
"""


def read(key: str, directory: Path = DIRECTORY) -> bytes:
    """Return the value of a key, or raise KeyError. Nothing is cached, because the kubelet replaces the files
    when the Secret changes.
    """
    if not _KEY.fullmatch(key):
        missing(key)
    try:
        return (directory / key).read_bytes()
    except (FileNotFoundError, IsADirectoryError):
        missing(key)


def digest(directory: Path) -> bytes | None:
    """Return a hash of all keys and values, or None if they cannot be read now. It blocks."""
    found = hashlib.sha256()
    try:
        for path in sorted(filter(Path.is_file, directory.iterdir())):
            with path.open("rb") as file:
                found.update(bytes(path) + hashlib.file_digest(file, "sha256").digest())
    except OSError:  # the kubelet may just be replacing them
        return None
    return found.digest()


def missing(key: str) -> NoReturn:
    hint = "see the chart's serviceSecrets, or --service-secret"
    raise KeyError(f"read secret {key!r:.300}: the package has no Secret with this key ({hint})") from None
