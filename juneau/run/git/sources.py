"""The one rule for what is protected: each file and directory from which Git would take settings or hooks.

A path counts whether or not it exists, an include whatever its condition, and a value even if a later one
overrides it. The paths keep their symbolic links, because a command that replaces one chooses the file.
`confinement` makes read-only what exists, and `git.check` disables what the command has written anyway.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path

from juneau.run import git
from juneau.run.git.config import Reader
from juneau.run.sandbox.paths import callers_home


class Sources:
    def __init__(self, reader: Reader) -> None:
        """Read the system's and the caller's configuration. This and all methods may raise RunError."""
        self.reader = reader
        programs = [each for program in reader.programs for each in (program, program.resolve())]
        self._prefixes = list(dict.fromkeys(program.parent.parent for program in programs))

        # The caller may also run Git without the variables, so the usual files count beside theirs.
        configs = [Path("/etc/gitconfig"), *(prefix / "etc/gitconfig" for prefix in self._prefixes)]
        configs += [Path(callers_home(), ".config/git/config"), Path(callers_home(), ".gitconfig")]
        configs += [in_xdg("config"), *_in_variable("GIT_CONFIG_SYSTEM"), *_in_variable("GIT_CONFIG_GLOBAL")]
        self.configs = list(self._with_includes(dict.fromkeys(configs)))
        self._hooks = self._named(self.configs, "core.hookspath")
        self.templates = [*self._named(self.configs, "init.templatedir"), *_in_variable("GIT_TEMPLATE_DIR")]
        """The directories that `git init` copies into a new Git directory."""
        self.templates += [prefix / "share/git-core/templates" for prefix in self._prefixes]

    def configs_of(self, directory: Path) -> Iterator[Path]:
        """Yield the configuration files of a Git directory, each before its includes are read."""
        return self._with_includes([git.common(directory) / "config", directory / "config.worktree"])

    def hooks_of(self, directory: Path, trees: Iterable[Path] = ()) -> list[Path]:
        """Return the directories of hooks for a Git directory. `trees` are working trees that use it."""
        named = [*self._hooks, *self._named(self.configs_of(directory), "core.hookspath")]
        # Git runs most hooks at the top of the working tree, but those for a push in the Git directory.
        starts = [directory, *trees, *git.trees_of(directory, self.reader)] if named else []
        found = [git.common(directory) / "hooks", *(start / each for start in starts for each in named)]
        return list(dict.fromkeys(found))

    def of_caller(self) -> list[Path]:
        """Return the files and directories that count for every repository."""
        hooks = [each for each in self._hooks if each.is_absolute()]
        hooks += [template / "hooks" for template in self.templates]
        configs = [config for template in self.templates for config in self.configs_of(template)]
        return [*self.configs, *configs, *hooks, *(hook for each in hooks for hook in hooks_in(each))]

    def counterparts(self, top: Path, inner: Path) -> Iterator[Path]:
        """Yield the paths that have the role of `.git/INNER`, where `inner` is a path such as `hooks` or
        `config`, for the working tree at `top`, its worktrees and its submodules.

        Also yield the files that point Git to their Git directories, such as a worktree's `.git`. A command
        that changed one could make Git use other hooks.
        """
        for directory in git.directories(top):
            trees = git.trees_of(directory, self.reader)
            if directory == git.directory_of(top):
                trees.append(top)
            yield git.common(directory) / inner
            if inner == Path("config"):
                yield from filter(os.path.lexists, self.configs_of(directory))
            if inner == Path("hooks"):
                for hooks in filter(os.path.lexists, self.hooks_of(directory, trees)):
                    yield from (hooks, *filter(os.path.islink, hooks_in(hooks)))
            pointers = [directory / "commondir", directory / "gitdir", *(tree / ".git" for tree in trees)]
            yield from filter(os.path.isfile, pointers)

    def expanded(self, value: str) -> list[Path]:
        """Return the paths that a setting's value may mean, to any version of Git. They may be relative."""
        if value.startswith(":(optional)"):
            return [*self.expanded(value.removeprefix(":(optional)")), Path(value)]
        if value.startswith("%(prefix)/"):
            return [prefix / value.removeprefix("%(prefix)/") for prefix in self._prefixes]
        if value.partition("/")[0] == "~":
            return [Path(callers_home() + value[1:])]
        return [Path(os.path.expanduser(value))]

    def _named(self, configs: Iterable[Path], name: str) -> list[Path]:
        values = [value for config in configs for value in self.reader.values(config, name)]
        return [path for value in values for path in self.expanded(value)]

    def _with_includes(self, configs: Iterable[Path]) -> Iterator[Path]:
        found = list(configs)
        seen = set()
        for config in found:
            yield config
            place = os.path.realpath(config.parent), config.name  # a cycle may spell it anew each time
            if place not in seen:
                seen.add(place)
                for name in ("include.path", "includeif.path"):
                    found += [config.parent / each for each in self._named([config], name)]


def hooks_in(directory: Path) -> list[Path]:
    """Return all files but the samples and those that we have renamed, because Git gains new names."""
    with suppress(OSError):
        names = [name for name in os.listdir(directory) if not re.search(r"\.(sample|untrusted-\w+)\Z", name)]
        return [directory / name for name in sorted(names) if not os.path.isdir(directory / name)]
    return []


def in_xdg(name: str) -> Path:
    """Return the path of one of the caller's files for Git, such as `ignore`, below XDG_CONFIG_HOME."""
    return Path(os.environ.get("XDG_CONFIG_HOME") or f"{callers_home()}/.config", "git", name)


def _in_variable(name: str) -> list[Path]:
    return [Path(os.environ[name])] if os.environ.get(name) else []
