"""The files behind `secret_path` in a `ServiceNetwork`, whose Secret is a dict that a test may change."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import ExitStack
from pathlib import Path
from tempfile import TemporaryDirectory

from juneau.services import secret_files


class SecretDirectory:
    """A temporary directory with a file for each key. It is made when a service first asks for a path."""

    def __init__(self, secrets: Callable[[], Mapping[str, bytes]]) -> None:
        self._secrets = secrets
        self._undo = ExitStack()
        self._directory: Path | None = None
        self._written: dict[str, bytes] = {}

    def locate(self, key: str) -> Path:
        """Return the file of a key, or raise KeyError."""
        if self._directory is None:
            self._directory = Path(self._undo.enter_context(TemporaryDirectory(prefix="juneau-secret-")))
        self.update()
        return secret_files.locate(key, self._directory)

    def update(self) -> None:
        """Write the changed keys and remove the deleted ones, as the kubelet does for a running Pod."""
        if self._directory is None or self._secrets() == self._written:
            return

        secrets = dict(self._secrets())
        for key in filter(secret_files.is_key, secrets.keys() | self._written.keys()):
            if key not in secrets:
                (self._directory / key).unlink(missing_ok=True)
            elif secrets[key] != self._written.get(key):
                (self._directory / key).write_bytes(secrets[key])
        self._written = secrets

    def close(self) -> None:
        self._undo.close()
        self._directory = None
        self._written = {}
