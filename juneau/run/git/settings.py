"""The part of the caller's Git settings that decides what a commit holds: its author, and the ignored files.

The rest of ~/.gitconfig may have tokens, or need programs that the sandbox lacks. Each included file gets a
copy of its own with only those settings, so that Git itself evaluates the conditions of `includeIf`.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Final

from juneau.run.git.config import Setting, as_file, content_of
from juneau.run.git.sources import Sources, in_xdg
from juneau.run.sandbox.paths import Paths, callers_home, links_in

_MOST_FILES: Final = 50


class CallersSettings:
    def __init__(self, paths: Paths, sources: Sources) -> None:
        self._paths = paths
        self._sources = sources
        self.files: dict[str, bytes] = {}
        """The files of the sandbox's /etc by name: `gitconfig`, and those to which it refers."""
        settings = [*self._ignoring(in_xdg("ignore"))]
        for config in (in_xdg("config"), Path(callers_home(), ".gitconfig")):
            settings += self._filtered(config)
        if settings:
            self.files["gitconfig"] = content_of(Path("/etc/gitconfig")) + b"\n" + as_file(settings)

    def _filtered(self, config: Path) -> Iterator[Setting]:
        for setting in self._sources.reader.settings(config, self._read(config)):
            is_include = setting.name in ("include.path", "includeif.path")
            if setting.key in ("user.name", "user.email"):
                yield setting
            elif setting.key == "core.excludesfile" and setting.value:
                yield from self._ignoring(self._sources.expanded(setting.value)[0])
            elif is_include and setting.value and len(self.files) < _MOST_FILES:
                name = self._add(b"")  # counted before its own includes, which may form a cycle
                included = config.parent / self._sources.expanded(setting.value)[0]
                self.files[name] = as_file(self._filtered(included))
                yield Setting(setting.key, f"/etc/{name}")

    def _ignoring(self, patterns: Path) -> Iterator[Setting]:
        if content := self._read(patterns):
            yield Setting("core.excludesfile", f"/etc/{self._add(content)}")

    def _add(self, content: bytes) -> str:
        name = f"gitconfig-{len(self.files)}"
        self.files[name] = content
        return name

    def _read(self, path: Path) -> bytes:
        """A link that the command can write may lead to any secret, so it counts as an empty file."""
        return b"" if any(map(self._paths.is_writable, links_in(path))) else content_of(path)
