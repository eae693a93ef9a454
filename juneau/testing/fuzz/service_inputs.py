"""What a fuzzed service needs in order to start: its Secret, its settings and its state."""

from __future__ import annotations

import os
import shutil
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from pathlib import Path

from juneau.services import ServiceError, VirtualService, secret_files
from juneau.worker.setting_flags import vpc_settings


@dataclass(frozen=True)
class ServiceInputs:
    secret: Path | None = None
    """The directory with a file for each key."""
    secrets: Mapping[str, bytes] = field(default_factory=dict, repr=False)
    settings: dict[str, dict[str, object]] | None = None
    """`spec.virtualServices` of the VPCs, or None if the user has given no setting."""
    state: Path | None = None
    """The directory with whose content each run's state directory begins."""

    def copy_state_to(self, directory: str) -> None:
        if self.state is not None:
            shutil.copytree(self.state, directory, dirs_exist_ok=True)


def read_inputs(
    server: object,
    secret: str | os.PathLike[str] | None,
    settings: Iterable[str] | None,
    state: str | os.PathLike[str] | None,
) -> ServiceInputs:
    """Check the options of the same names, and read the Secret. Raise ValueError, which names the option."""
    texts = [settings] if isinstance(settings, str) else list(settings or ())
    if isinstance(settings, Mapping) or not all(isinstance(text, str) for text in texts):
        raise ValueError(f"--setting: {settings!r:.80} is not allowed (pass a list of FIELD=VALUE)")
    if secret is None and state is None and not texts:
        return ServiceInputs()
    if not isinstance(server, VirtualService):
        raise ValueError(
            "fuzz: --service-secret, --setting and --service-state are for a juneau service"
            " (to run a function as one, pass --tenants)"
        )

    secret_directory = _directory("--service-secret", secret)
    try:
        given = vpc_settings(server, texts) if texts else None
        files = list(secret_directory.iterdir()) if secret_directory else []
        keys = [file for file in files if secret_files.is_key(file.name) and file.is_file()]
        secrets = {file.name: file.read_bytes() for file in keys}
    except ServiceError as error:
        raise ValueError(str(error)) from None
    except OSError as error:
        raise ValueError(f"--service-secret: read {error.filename}: {error.strerror}") from None
    return ServiceInputs(secret_directory, secrets, given, _directory("--service-state", state))


def _directory(flag: str, given: str | os.PathLike[str] | None) -> Path | None:
    if given is None:
        return None
    if not os.path.isdir(given):
        raise ValueError(f"{flag} {os.fspath(given)}: no such directory")
    return Path(given).resolve()
