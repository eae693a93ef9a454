"""Keeps the command from changing what this process, which is outside the sandbox, runs or opens.

juneau, its Python and the handlers often lie in the command's working directory, as in `.venv`. A command
that changed one of their files, or planted a symbolic link, would act outside the sandbox: in this run, or in
the next one with the same options.

So each file in a directory where the command can write is either made read-only in the sandbox, or refused to
this process by an audit hook. Python's own directories, and the files that `handler_files` admits, are made
read-only. That is possible only until `seal`, because the mounts are fixed when the sandbox is made.

A change must keep both halves: no path is reported as protected after `seal`, and each audit event that takes
a path is listed in `_PATHS` with all its paths.
"""

from __future__ import annotations

import errno
import os
import re
import site
import sys
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from types import CodeType
from typing import Any, Final

import juneau
from juneau.run import RunError, say, say_once
from juneau.run.sandbox.paths import Access, Paths

_FIRST = slice(1)
_SECOND = slice(1, 2)
_BOTH = slice(2)
_LOADS: Final = {
    **dict.fromkeys(("open", "sqlite3.connect", "ctypes.dlopen"), _FIRST),
    **dict.fromkeys(("subprocess.Popen", "os.exec", "os.posix_spawn"), _FIRST),
    "import": _SECOND,  # of an extension module
}
"""The audit events that read or run a file, each with the slice of its arguments that are paths."""
_PATHS: Final = {
    **_LOADS,
    **{f"os.{name}": _FIRST for name in ("listdir", "scandir", "mkdir", "remove", "rmdir", "truncate")},
    **{f"os.{name}": _FIRST for name in ("chmod", "chown", "utime")},
    **dict.fromkeys(("os.rename", "os.link"), _BOTH),
    "os.symlink": _SECOND,
    "shutil.rmtree": _FIRST,
}
ADVICE: Final = "if it is yours, name it in --allow-read"


class WriteGuard:
    def __init__(self, paths: Paths, home: Path | None) -> None:
        """Make Python's own files read-only for the command, and install the audit hook. `paths` tells what
        the command can change, and `home` is the directory of --home. Raises RunError if the command could
        still change code that juneau loads.
        """
        self.paths = paths
        self._home = home
        self.is_sealed = False
        self.is_needed: Callable[[str], bool] = lambda name: False
        """Returns whether a handler cannot be loaded without the file that it is opening."""
        self._protected: list[Path] = []
        self._protect_python()
        sys.addaudithook(self._on_event)

    def protect(self, path: Path) -> bool:
        """Make the path read-only in the sandbox if it is writable there, unless it does not exist, `seal`
        was called, or it is a directory that the user has made writable itself, such as the working
        directory.

        Return whether the command is now unable to change the path. Raises RunError if the path would have to
        be protected inside the directory of --home.
        """
        real = Path(os.path.realpath(path))
        is_named = real in self.paths and os.path.isdir(real)
        if not self.is_sealed and not is_named and os.path.exists(real) and self.paths.is_writable(real):
            self._make_read_only(real)
        return not self.paths.can_change(path)

    def seal(self) -> list[Path]:
        """Return the paths that must be read-only in the sandbox. From now on, `protect` adds no more."""
        self.is_sealed = True
        return self._protected

    def _make_read_only(self, real: Path) -> None:
        if self._home is not None and real.is_relative_to(self._home):
            raise RunError(f"--home {self._home}: the command could change {real} (choose another directory)")
        self.paths[real] = Access.READ
        self._protected.append(real)

    def _protect_python(self) -> None:
        """Make Python, juneau and the module search path read-only, or raise RunError.

        Python searches these places before any code of ours runs, also for modules that do not exist.
        """
        for each in (sys.prefix, sys.base_prefix, *juneau.__path__):
            self.protect(Path(each))
        for directory, causes in self._changeable_search_path().items():
            self._protect_searched(directory, "; ".join(causes))
        programs = [each for each in (sys.executable, sys.argv[0]) if os.path.exists(each)]
        for each in (juneau.__file__, os.__file__, *programs):
            if not self.protect(Path(each)):
                raise RunError(f"the command could change juneau's own code, {each} (install it elsewhere)")

    def _changeable_search_path(self) -> dict[Path, list[str]]:
        """Return the directories from which code is loaded and that the command can change.

        Each comes with the reasons why it is searched.
        """
        searched = [(each, _why_on_path(each)) for each in sys.path]
        if sys.pycache_prefix:
            searched.append((sys.pycache_prefix, "PYTHONPYCACHEPREFIX names it"))
        if os.environ.get("LD_LIBRARY_PATH"):
            searched += [(each, _entry_of("LD_LIBRARY_PATH", each)) for each in _entries("LD_LIBRARY_PATH")]
        if site.ENABLE_USER_SITE and site.USER_SITE and self.paths.can_change(site.USER_SITE):
            if not self.paths.can_redirect(site.USER_SITE):
                with suppress(OSError):
                    os.makedirs(site.USER_SITE, exist_ok=True)
            searched.append((site.USER_SITE, "it has the packages of `pip install --user`"))
        causes: dict[Path, list[str]] = {}
        for each, cause in searched:
            if self.paths.can_change(each):
                known = causes.setdefault(Path(os.path.abspath(each)), [])
                if cause not in known:
                    known.append(cause)
        return causes

    def _protect_searched(self, directory: Path, remedy: str) -> None:
        if not os.path.exists(directory) or self.paths.can_redirect(directory):
            raise RunError(f"the command could replace {directory}, from which juneau loads code ({remedy})")
        self._make_read_only(Path(os.path.realpath(directory)))
        if directory.name not in ("site-packages", "dist-packages"):
            say(f"{directory} is read-only for the command, because juneau loads code from there ({remedy})")

    def _on_event(self, event: str, args: tuple[Any, ...]) -> None:
        if event not in _PATHS:
            return
        caller = sys._getframe().f_back
        if caller is not None and _is_exempt(event, caller.f_code):
            return
        for given in args[_PATHS[event]]:
            if isinstance(given, str | bytes | os.PathLike):
                name = _file_of(event, os.fsdecode(given))
                if name and self.paths.can_change(name):
                    self._check(event, name, reads=_reads(event, args))

    def _check(self, event: str, name: str, *, reads: bool) -> None:
        """Raise OSError to deny the audit event `event` for the file `name`, which the command can change.
        `reads` tells whether the event reads or runs the file.

        Two accesses are allowed, but only before `seal`, and not for Python's caches and package metadata, or
        through a symbolic link of the command: one that does not read, and the opening of a file that a
        handler needs and that can be made read-only.
        """
        is_pythons = "__pycache__" in name or ".egg-info" in name or ".dist-info" in name
        if not (self.is_sealed or is_pythons or self.paths.can_redirect(name)):
            if not reads:
                return
            if event == "open" and os.path.isfile(name) and self.is_needed(name) and self.protect(Path(name)):
                return
        if event == "open" and reads and not os.path.lexists(name):
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), name)
        if event in _LOADS and not is_pythons:
            say_once(f"denied {name!r} to a handler: the command can change it ({ADVICE})")
        raise PermissionError(errno.EACCES, f"the command can change it ({ADVICE})", name)


def _entries(variable: str) -> list[str]:
    """Return the entries of the search path in the environment variable `variable`, or an empty list if it is
    unset or empty.

    It is split at colons. LD_LIBRARY_PATH is also split at semicolons, as the dynamic linker does.
    """
    value = os.environ.get(variable)
    if not value:
        return []
    separators = "[:;]" if variable == "LD_LIBRARY_PATH" else ":"
    return re.split(separators, value)


def _entry_of(variable: str, entry: str) -> str:
    if entry:
        return f"{variable} names it"
    return f"{variable} has an empty entry, which means the working directory: remove the stray colon"


def _why_on_path(directory: str) -> str:
    """Return why this directory is in `sys.path`, as a part of a message for the user."""
    for entry in _entries("PYTHONPATH"):
        if os.path.abspath(entry) == os.path.abspath(directory):
            return _entry_of("PYTHONPATH", entry)
    if directory == sys.path[0] and not sys.flags.safe_path:
        return "Python searches the directory of its program, and with -m the working directory: add -P"
    return "an editable install or a .pth file names it: install juneau in an environment of its own"


def _is_exempt(event: str, caller: CodeType) -> bool:
    if event == "os.listdir" and caller.co_filename.startswith("<frozen importlib"):
        return True  # the import system must still open what it finds, and that is checked
    # The names that rmtree uses are relative to descriptors, below the directory of the event shutil.rmtree.
    return caller.co_name.startswith("_rmtree_safe_fd")


def _file_of(event: str, argument: str) -> str:
    """Return the path of the file that this argument of an audit event names. Return "" for a program or
    library that is searched by its bare name, such as `git`, and for an in-memory SQLite database.
    """
    if event in ("subprocess.Popen", "ctypes.dlopen") and "/" not in argument:  # a name to search for
        return ""
    if event == "sqlite3.connect":
        if argument.startswith("file:"):
            argument, _, query = argument.removeprefix("file:").partition("?")
            if "mode=memory" in query:
                return ""
        if argument == ":memory:":
            return ""
    return argument


def _reads(event: str, args: tuple[Any, ...]) -> bool:
    """Return whether the event can give this process what an existing file contains."""
    if event != "open":
        return event in _LOADS
    flags = args[2]
    return flags & os.O_ACCMODE != os.O_WRONLY and not flags & (os.O_TRUNC | os.O_EXCL)
