"""Decides which modules and files a handler gets from a directory in which the command can write.

Handlers of --serve run outside the sandbox, but usually lie in the command's working directory. So the
command of an earlier run may have planted a module or a data file there, for a handler to load in this run.

We keep no record of earlier runs. We rely on this instead: a file without which the handler cannot be loaded
existed when every earlier run started, and was made read-only for its command. We call such a file *needed*.
It is one that a top-level statement imports or opens, outside `try` and `if`, in a module that is itself
needed. The call stack and the module's syntax tree tell whether that is so. A needed file is admitted and
protected; every other one is refused.

A change must never admit a file that a handler could start without. If two files could serve the same import,
we cannot tell which one is the user's, and refuse both.

A module comes from the handler's own directory or the working directory, and a package is admitted as a
whole. A data file is needed if the statement opens it with `open` or `pathlib`, and spells out its path from
the working directory or from the module's.

We rejected these alternatives:

- Making the working directory read-only would defeat the purpose of a build job.
- Making only the imported files read-only is not enough. The next run may import a file that this run only
  looked for, as uvicorn looks for `uvloop`.
- A record of the files that earlier runs saw would be exact. But it needs a place that lasts, which CI jobs
  and the user `nobody` lack, and it must survive a run that is killed.
- Refusing each run in which an import fails would forbid `try: import ujson`.

A path hook decides about imports, and the audit hook refuses every other way to the file. So an import rule
that we have overlooked fails closed.

--allow-read is also needed for a directory to which the handler writes, and for a file of --hide that the
handler reads. That file stays hidden from the command.
"""

from __future__ import annotations

import ast
import importlib.util
import os
import sys
import traceback
from collections.abc import Sequence
from functools import cache
from importlib import machinery
from pathlib import Path
from types import FrameType, ModuleType
from typing import Final

from juneau.run import say_once
from juneau.run.sandbox.write_guard import ADVICE, WriteGuard
from juneau.services import references
from juneau.services.references import LoadError, ServiceReference

_LOADERS: Final = (
    (machinery.ExtensionFileLoader, machinery.EXTENSION_SUFFIXES),
    (machinery.SourceFileLoader, machinery.SOURCE_SUFFIXES),
    (machinery.SourcelessFileLoader, machinery.BYTECODE_SUFFIXES),
)
_PASS_ERRORS_ON: Final = ("importlib", "_frozen_importlib", "_frozen_importlib_external", "pathlib")
_CONDITIONAL: Final = (ast.IfExp, ast.BoolOp, ast.Lambda, ast.comprehension, ast.List, ast.Tuple, ast.Set)


def guard_imports(guard: WriteGuard, targets: Sequence[str]) -> None:
    """Restrict what this process imports from directories that the command can change.

    Call it before the handlers are loaded; `targets` names them as `FILE_OR_MODULE:NAME`. Raises LoadError or
    RunError if a handler's files are ambiguous, or cannot be made read-only for the command.
    """

    def finder_for(entry: str) -> _Finder:
        if not guard.paths.can_change(entry):
            raise ImportError("the next hook is responsible")
        return _Finder(entry, guard, is_usual=Path(os.path.abspath(entry)) in usual)

    usual = {Path.cwd()}
    guard.is_needed = _is_needed_file
    sys.path_hooks.insert(0, finder_for)
    sys.path_importer_cache.clear()
    for target in targets:
        reference = ServiceReference(target)
        _protect_target(guard, reference)
        if reference.file is not None:
            usual |= {reference.file.parent, reference.directory or reference.file.parent}


def _protect_target(guard: WriteGuard, reference: ServiceReference) -> None:
    file = reference.file
    if file is None:
        top = reference.name.partition(":")[0].partition(".")[0]
        if guard.paths.can_change(Path.cwd()) and reference.directory == Path.cwd():
            _admit(guard, top, _candidates(Path.cwd(), top) + _places_of(top))
        return
    if not file.is_file():
        return  # the loader reports the missing file
    guard.protect(file)
    guard.protect(file.parent)  # a new `__init__.py` there could change how the file is imported
    root = reference.directory
    if root is None or root == file.parent:
        return
    guard.protect(root)
    top = file.relative_to(root).parts[0]
    if guard.paths.can_change(root):
        _admit(guard, top, _candidates(root, top))
    for package in file.parents[: file.parents.index(root)]:
        if not guard.protect(package):
            raise LoadError(
                f"load {reference.name}: it is imported as a part of the package {package}, whose"
                f" {package / '__init__.py'} the command can write (name that directory in --allow-read)"
            )


class _Finder(machinery.FileFinder):
    """Finds modules in a directory that the command can change. A module that the command may have written is
    found only if a handler needs it, and is then made read-only for the command.
    """

    def __init__(self, path: str, guard: WriteGuard, *, is_usual: bool) -> None:
        """Create a finder for the directory `path`.

        `is_usual` tells that `path` is the working directory or a handler's own directory. From any other
        directory, no module that the command can change is admitted: a handler may have added that directory
        to `sys.path` only because it exists, and so could start without it.
        """
        super().__init__(path, *_LOADERS)
        self._guard = guard
        self._is_usual = is_usual
        self._is_skipped = False

    def find_spec(self, fullname: str, target: ModuleType | None = None) -> machinery.ModuleSpec | None:
        guard = self._guard
        spec = super().find_spec(fullname, target)
        if spec is None or self._is_skipped:
            return None
        candidates = _candidates(Path(self.path), fullname.rpartition(".")[2])
        changeable = [each for each in candidates if guard.paths.can_change(each)]
        frames = _frames_of_handler()
        is_own_search = frames == []  # juneau itself searches, and can open only what is read-only
        if not changeable or is_own_search:
            return spec
        if len(changeable) < len(candidates):
            raise _ambiguous(fullname, candidates)
        is_needed = self._is_usual and frames is not None and all(map(_is_importing, frames))
        if guard.is_sealed or not is_needed:
            for each in changeable:
                say_once(f"did not import {str(each)!r}: the command can have written it ({ADVICE})")
            return None
        _admit(guard, fullname, candidates + self._elsewhere(fullname))
        return spec

    def _elsewhere(self, fullname: str) -> list[Path]:
        """Return the file or the package directories that an import of `fullname` would find if this finder's
        directory did not have the module.
        """
        self._is_skipped = True
        try:
            return _places_of(fullname)
        finally:
            self._is_skipped = False


def _places_of(name: str) -> list[Path]:
    """Return the file or the directories that an import of this name finds."""
    spec = importlib.util.find_spec(name)
    if spec is None:
        return []
    return [Path(each) for each in spec.submodule_search_locations or [spec.origin or name]]


def _candidates(directory: Path, name: str) -> list[Path]:
    """Return all files and directories in `directory` that could be imported under this name."""
    files = [directory / f"{name}{suffix}" for suffix in machinery.all_suffixes()]
    found = [each for each in files if os.path.isfile(each)]
    if name and os.path.isdir(directory / name):
        found.append(directory / name)
    return found


def _admit(guard: WriteGuard, name: str, candidates: Sequence[Path]) -> None:
    if len(set(candidates)) > 1:
        raise _ambiguous(name, candidates)
    for each in candidates:
        if not guard.protect(each):
            raise LoadError(f"import {name}: the command can change or replace {str(each)!r} ({ADVICE})")


def _ambiguous(name: str, candidates: Sequence[Path]) -> LoadError:
    listed = " or ".join(repr(str(each)) for each in candidates)
    return LoadError(
        f"import {name}: it could be {listed}, and the command can have written one (remove that)"
    )


def _frames_of_handler() -> list[FrameType] | None:
    """Return the handler's frames on the call stack, innermost first, up to the loader of handlers.

    Return None if the loader is not on the stack, which means that no handler is being loaded.
    """
    found: list[FrameType] = []
    for frame, _ in traceback.walk_stack(sys._getframe()):
        module = str(frame.f_globals.get("__name__"))
        if module == references.__name__:
            return found
        if module not in (__name__, WriteGuard.__module__) and module.split(".")[0] not in _PASS_ERRORS_ON:
            found.append(frame)
    return None


def _is_importing(frame: FrameType) -> bool:
    return isinstance(_top_level_statement(frame), ast.Import | ast.ImportFrom)


def _is_needed_file(name: str) -> bool:
    """Return whether the file `name`, which is being opened now, is needed: an unconditional top-level
    statement of a handler opens it, and spells out its path in string literals.

    An example is `DATA = json.load(open("data.json"))`.
    """
    frames = _frames_of_handler()
    if not frames or not all(map(_is_importing, frames[1:])):
        return False
    statement: ast.AST | None = _top_level_statement(frames[0])
    if isinstance(statement, ast.With) and frames[0].f_lineno < statement.body[0].lineno:
        if len(statement.items) > 1:  # the first may suppress errors
            return False
        statement = statement.items[0]
    elif not isinstance(statement, ast.Assign | ast.AnnAssign | ast.Expr):
        return False
    if any(isinstance(node, _CONDITIONAL) for node in ast.walk(statement)):
        return False
    # The statement must spell the path out. Otherwise it may depend on which files exist.
    written = _path_parts_in(statement)
    starts = (Path.cwd(), Path(frames[0].f_code.co_filename).parent)
    return any(written.issuperset(Path(os.path.relpath(name, start)).parts) for start in starts)


def _path_parts_in(statement: ast.AST) -> set[str]:
    """Return the components of all string literals in the statement, split at slashes."""
    parts: set[str] = set()
    for node in ast.walk(statement):
        if isinstance(node, ast.Constant) and isinstance(node.value, str):
            parts.update(node.value.split("/"))
    return parts


def _top_level_statement(frame: FrameType) -> ast.stmt | None:
    """Return the top-level statement of a module that the frame is running.

    Return None if the frame is not a module's, or if several statements share the line.
    """
    file = frame.f_code.co_filename
    if frame.f_code.co_name != "<module>" or frame.f_globals.get("__file__") != file:
        return None
    found = [each for each in _parsed(file).body if each.lineno <= frame.f_lineno <= (each.end_lineno or 0)]
    return found[0] if len(found) == 1 else None


@cache
def _parsed(file: str) -> ast.Module:
    try:
        return ast.parse(Path(file).read_bytes())
    except (OSError, SyntaxError, ValueError):  # the module has no source
        return ast.Module([], [])
