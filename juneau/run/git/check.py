"""When a run ends, disables what the command has left for Git to run outside the sandbox.

A mount protects only a path that exists. But Git also obeys files that the command can create: `commondir`
in a Git directory that it may write, and the hooks and configuration of a repository that it makes in any
writable directory. `git status` even enters such a repository by itself, if the index lists it as a
submodule.

So `GitCheck` records what `git.sources` names before the command starts, with each symbolic link on the way,
and compares it when the sandbox's last process has ended. It deletes nothing: a file or link is renamed, and
a configuration is then written again without its new settings that might run a program.

Both searches are complete, because the command could use up any limit with empty directories.
"""

from __future__ import annotations

import errno
import os
import re
import stat
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Final, NamedTuple

from juneau.run import RunError, git
from juneau.run.git.config import Setting, as_file, content_of
from juneau.run.git.sources import Sources, hooks_in
from juneau.run.sandbox.paths import Paths, links_in

_LONGEST_DIRECTORY: Final = 3800
"""In a directory with a longer path, the path of a hook might exceed PATH_MAX."""
_STEPS: Final = {
    "rebase-merge/git-rebase-todo": rb"(?m)^\s*(x|exec)\s",
    "rebase-merge/strategy": rb"/",
    "sequencer/opts": rb"/",
}
"""The files of an unfinished rebase or cherry-pick, each with the content by which `--continue` would run a
program. A merge strategy with a slash is the path of a program.
"""


class Report(NamedTuple):
    lines: list[str]
    """What was disabled, and what could not be checked or disabled."""
    is_complete: bool


class GitCheck:
    def __init__(self, paths: Paths, opened: Collection[Path], sources: Sources) -> None:
        """Record what Git would obey. What `opened`, the real paths of --allow-write, names is left alone."""
        self._paths = paths
        self._opened = opened
        self._sources = sources
        self._done: list[str] = []
        self._failures: list[str] = []
        self._stamps: dict[Path, tuple[int, ...]] = {}
        """The stamps of the links and of the files to which they lead, by paths with real directories."""
        self._checks: dict[tuple[Callable[[Path], None], Path], None] = {}
        """The old paths, each with its check. Root may have found them in files that we cannot read later."""
        self._contents: dict[Path, bytes] = {}
        self._hard_linked: set[Path] = set()
        """The files with a further name, through which the command may write although this one is closed."""
        self._users_repositories: set[Path] = set()
        with ExitStack() as self._undo:
            self._old_directories, trees = self._search()
            for config in sources.configs:
                self._contents[self._record(config, self._check_config)] = content_of(config)
            for directory in self._old_directories:
                with self._reporting(directory):
                    self._record_directory(directory)
            for tree in trees:
                with self._reporting(tree):
                    self._users_repositories.add(git.main_of(tree))
                    self._record_directory(git.directory_of(tree), [tree])

    def finish(self, paths: Paths) -> Report:
        """Disable what is new. Call this as the command's user, when no process of the sandbox is left.
        `paths` may have more read-only paths than at the start.
        """
        self._paths = paths
        self._failures.clear()
        with ExitStack() as self._undo:
            directories, trees = self._search()
            for check, path in self._checks:
                with self._reporting(path):
                    check(path)
            for directory in dict.fromkeys(self._old_directories + directories):  # an old one may lack HEAD
                with self._reporting(directory):
                    self._check_directory(directory)
            # An old repository without a working tree may be a file of the project, with anyone's settings.
            trusted = self._users_repositories | (set(directories) - set(self._old_directories))
            for tree in trees:
                with self._reporting(tree):
                    self._check_pointer(tree, trusted)
                    self._check_directory(git.directory_of(tree), [tree])
        return Report(self._done + list(dict.fromkeys(self._failures)), is_complete=not self._failures)

    @contextmanager
    def _reporting(self, place: str | Path) -> Iterator[None]:
        """Report an error, so that one place cannot keep the others from being checked."""
        try:
            yield
        except (OSError, RunError, RecursionError) as error:  # `realpath` follows links by recursion
            cause = getattr(error, "strerror", error)
            self._failures.append(f"cannot check {str(place)[:300]!r}: {cause} (do not run Git there)")

    def _record_directory(self, directory: Path, trees: Iterable[Path] = ()) -> None:
        for config in self._sources.configs_of(directory):
            self._contents[self._record(config, self._check_config)] = content_of(config)
        for hooks in self._sources.hooks_of(directory, trees):
            if self._record(hooks, self._check_hooks) not in self._opened:
                for hook in hooks_in(hooks):
                    self._record(hook, self._check_hook)
        for name in _STEPS:
            self._record(directory / name)

    def _record(self, path: Path, check: Callable[[Path], None] | None = None) -> Path:
        if check:
            self._checks[check, self._paths.resolve_fixed(path)] = None
        real = Path(os.path.realpath(path))
        self._stamps |= {entry: _stamp(entry) for entry in (*links_in(path), real)}
        if os.path.isfile(real) and real.stat().st_nlink > 1:
            self._hard_linked.add(real)
        return real

    def _search(self) -> tuple[list[Path], list[Path]]:
        """Return the Git directories and the tops of the working trees that are in or around a writable
        directory. Templates count as the former, and so do the places where `git init` would make the latter:
        a directory with any `.git`, and a writable directory outside a repository.
        """
        roots = sorted(filter(self._paths.is_writable, self._paths))
        directories = [each for root in roots for each in root.parents if git.is_directory(each)]
        trees = [top for root in roots for top in git.tops(root) or [root]]
        mounts = set(map(str, self._paths))
        waiting = [*map(str, reversed(roots))]  # an outer one comes first, because it may have to be unlocked
        while waiting:
            name = waiting.pop()
            with self._reporting(name):
                waiting += [each for each in self._subdirectories(name) if each not in mounts]
            if os.path.lexists(f"{name}/.git"):
                trees.append(Path(name))
            if git.is_directory(name):
                directories.append(Path(name))
        return directories + self._sources.templates, list(dict.fromkeys(trees))

    def _subdirectories(self, name: str) -> list[str]:
        if len(os.fsencode(name)) > _LONGEST_DIRECTORY:
            raise OSError(errno.ENAMETOOLONG, os.strerror(errno.ENAMETOOLONG))
        with suppress(FileNotFoundError, NotADirectoryError):  # a program outside may remove it meanwhile
            if self._unlock(name, os.R_OK | os.X_OK):
                with os.scandir(name) as entries:
                    return [each.path for each in entries if each.is_dir(follow_symlinks=False)]
        return []

    def _unlock(self, directory: str | Path, needed: int) -> bool:
        """Return whether we have the access `needed` to a directory. The command may have taken it away from
        a directory of its user, so restore it there for the duration of the check.
        """
        if os.access(directory, needed):
            return True
        found = os.stat(directory)
        if found.st_uid != os.geteuid() or not stat.S_ISDIR(found.st_mode):
            return False
        os.chmod(directory, found.st_mode | stat.S_IRWXU)
        self._undo.callback(os.chmod, directory, found.st_mode)
        return True

    def _check_directory(self, directory: Path, trees: Iterable[Path] = ()) -> None:
        commondir = self._without_new_links(directory) / "commondir"
        if os.path.lexists(commondir) and not _is_of_worktree(commondir):
            self._disable(commondir, "it makes Git use the settings of another directory")
        for config in self._sources.configs_of(directory):  # each check leaves only the user's includes
            self._check_config(config)
        for hooks in self._sources.hooks_of(directory, trees):
            self._check_hooks(hooks)
        for name, pattern in _STEPS.items():
            steps = self._written_file(directory / name)
            if steps and re.search(pattern, content_of(steps)):
                self._disable(steps, "Git would run a program when it continues")

    def _check_hooks(self, hooks: Path) -> None:
        if self._without_new_links(hooks) not in self._opened:
            for hook in hooks_in(hooks):
                self._check_hook(hook)

    def _check_hook(self, hook: Path) -> None:
        if real := self._written_file(hook):
            self._disable(real, "Git would run this hook")

    def _check_config(self, config: Path) -> None:
        real = self._written_file(config)
        if real is None:
            return
        try:
            new = self._sources.reader.settings(real, content_of(real))
            old = set(self._sources.reader.settings(real, self._contents.get(real, b"")))
        except RunError:
            self._disable(real, "juneau cannot read these settings of Git")
            return
        kept = [each for each in new if each in old or each.is_harmless or self._is_own_tree(config, each)]
        mode = stat.S_IMODE(real.stat().st_mode)
        if kept != new and self._disable(real, "the new file lacks the settings that might run a program"):
            with open(real, "xb", opener=lambda name, flags: os.open(name, flags, mode)) as file:
                file.write(as_file(kept))

    def _is_own_tree(self, config: Path, setting: Setting) -> bool:
        """Return whether this is the `core.worktree` of a submodule. With any other directory there,
        `git checkout` would write to files that the command cannot reach.
        """
        if setting.key != "core.worktree" or not (setting.value or "").startswith("../"):
            return False
        tree = config.parent / str(setting.value)
        return not links_in(tree) and self._paths.is_writable(Path(os.path.realpath(tree)))

    def _check_pointer(self, tree: Path, trusted: Collection[Path]) -> None:
        """Disable a file or link `.git` that leads to a repository whose settings we have not checked."""
        pointer = tree / ".git"
        if not self._paths.can_change(pointer) or _is_real_directory(pointer):
            return
        target = git.named_directory(tree)
        # A link of /proc, such as /proc/self/cwd, leads Git to another place than us.
        is_ambiguous = any(link.is_relative_to("/proc") for link in links_in(target))
        if is_ambiguous or (os.path.isdir(target) and git.main_of(tree) not in trusted):
            self._disable(pointer, "it makes Git use the settings of another repository")

    def _without_new_links(self, path: Path) -> Path:
        """Disable the first symbolic link of the command on the way to `path`. Then return the real path."""
        for link in links_in(path):
            if self._is_changed(link) and self._disable(link, "Git would follow this link"):
                break
        return Path(os.path.realpath(path))

    def _written_file(self, path: Path) -> Path | None:
        """Return the real path of the file that Git would open, if the command may have written it. If we
        cannot read that file, disable it instead.
        """
        real = self._without_new_links(path)
        if not (os.path.exists(path) and self._is_changed(real) and self._may_disable(real)):
            return None
        if os.path.isfile(real) and os.access(real, os.R_OK):
            return real
        self._disable(real, "juneau cannot read this file of Git")
        return None

    def _is_changed(self, entry: Path) -> bool:
        return _stamp(entry) not in ((), self._stamps.get(entry))

    def _may_disable(self, entry: Path) -> bool:
        """Return False if the command cannot have written the entry, or the user has opened it on purpose."""
        if entry in self._opened or _is_real_directory(entry):
            return False
        # Under a new name, a hidden file would be visible in the next run. But a file loses its mount if a
        # program outside replaces it, as `git config` does.
        if entry in self._paths and not (entry in self._stamps and self._is_changed(entry)):
            return False
        return self._paths.is_writable(entry.parent) or entry in self._hard_linked

    def _disable(self, entry: Path, reason: str) -> bool:
        """Rename the file or link, whose directory must be a real path. Return whether it was renamed."""
        if not self._may_disable(entry):
            return False
        new_name = f"{entry.name[:50]}.untrusted-{os.urandom(4).hex()}"
        try:
            self._unlock(entry.parent, os.W_OK | os.X_OK)
            os.rename(entry, entry.with_name(new_name))
        except OSError as error:
            self._failures.append(f"cannot disable {str(entry)!r}: {error.strerror} (do not run Git there)")
            return False
        line = f"renamed {str(entry)!r}, which the command may have written, to {new_name!r}: {reason}"
        self._done.append(line)
        return True


def _is_real_directory(path: Path) -> bool:
    return os.path.isdir(path) and not os.path.islink(path)


def _is_of_worktree(commondir: Path) -> bool:
    """Return whether the file lies in REPOSITORY/worktrees/NAME and names REPOSITORY, as Git writes it."""
    repository = commondir.parent.parent.parent
    is_in_place = commondir.parent.parent.name == "worktrees" and git.is_directory(repository)
    named = git.text_of(commondir).removesuffix("/")
    return is_in_place and not os.path.islink(commondir) and named in ("../..", str(repository))


def _stamp(entry: Path) -> tuple[int, ...]:
    """Return numbers that change when the file or link is written or replaced, or () if it is missing."""
    with suppress(OSError):
        found = entry.lstat()
        return found.st_ino, found.st_ctime_ns  # no process can set the ctime
    return ()
