"""Finds and imports the object that `FILE_OR_MODULE:NAME` names."""

from __future__ import annotations

import ast
import difflib
import hashlib
import importlib
import importlib.machinery
import importlib.util
import sys
import traceback
import warnings
from pathlib import Path
from types import ModuleType
from typing import Any, Final, NamedTuple

from juneau.services import import_watch, secret_files

_JUNEAU: Final = Path(__file__).parents[1]


class LoadError(Exception):
    """A service cannot be loaded. The message names the service, the cause and a remedy."""


class ServiceReference(NamedTuple):
    """A service that is not imported yet. `name` is `FILE_OR_MODULE:NAME`. If that names a plain handler or a
    web application, `tcp_ports` and `udp_ports` are the ports to serve it on. `offset` is the position of the
    service's address in each Subnet, such as 5 for 10.0.0.5 in 10.0.0.0/24.
    """

    name: str
    tcp_ports: tuple[int, ...] = ()
    udp_ports: tuple[int, ...] = ()
    offset: int | None = None
    entry_point: str = ""
    """The name of the entry point under which the service is installed, or ""."""

    @property
    def file(self) -> Path | None:
        """The file that the reference names, or None if it names a module."""
        where = self.name.rpartition(":")[0]
        return Path(where).expanduser().resolve() if _is_file(where) else None

    @property
    def source(self) -> Path | None:
        """The file that the reference names or, if it names a module, the file of its top-level module or
        package (`__init__.py`). It is None if that is not found. Nothing is imported to find it.
        """
        if self.file is not None:
            return self.file
        top = self.name.partition(":")[0].partition(".")[0]
        spec = _in_working_directory(top) or _installed_spec(top)
        return Path(spec.origin) if spec is not None and spec.has_location and spec.origin else None

    @property
    def directory(self) -> Path | None:
        """The directory with all of the service's code, or None if its module is not found. For a file, it is
        the directory from which the file or its package is imported. Nothing is imported to find it.
        """
        if self.file is not None:
            return _root(self.file)
        if _in_working_directory(self.name.partition(":")[0].partition(".")[0]):
            return Path.cwd()
        source = self.source
        return source.parent if source else None


def resolve(reference: str) -> Any:
    """Import and return the object at `FILE_OR_MODULE:NAME`, such as `hello.py:handle`. NAME may contain
    dots. A final `()` is ignored, and calls nothing.

    Raises LoadError if the reference is malformed, the import fails or would never end, or NAME is missing.
    """
    where, colon, name = reference.removesuffix("()").rpartition(":")  # gunicorn's notation for a factory
    if not colon or not where or not name:
        raise LoadError(
            f"load {reference!r}: no NAME in it (write FILE_OR_MODULE:NAME, such as hello.py:handle)"
        )
    module = _import_file(reference, Path(where)) if _is_file(where) else _import_module(reference, where)
    target: Any = module
    for part in name.split("."):
        if not hasattr(target, part):
            raise LoadError(f"load {reference}: no {name!r} in {where}{_suggest(name, module)}")
        target = getattr(target, part)
    return target


def _is_file(where: str) -> bool:
    return where.endswith(".py") or "/" in where


def _import_file(reference: str, path: Path) -> ModuleType:
    """Import a file as a module. Like a script, it can import modules of its directory."""
    path = path.expanduser().absolute()
    if not path.is_file():
        raise LoadError(f"load {reference}: no file {path}")

    root = _root(path)
    if root != path.parent:
        # The file is in a package, and its relative imports need that.
        return _import_from_package(reference, path, root)

    name = _module_name(path)
    if name in sys.modules:
        return sys.modules[name]
    spec = importlib.util.spec_from_file_location(name, path)
    if spec is None or spec.loader is None:
        raise LoadError(f"load {reference}: {path} is not a Python file (rename it to {path.stem}.py)")

    # As in any import, the module is registered before it runs: dataclasses look it up there. Its directory
    # comes last in the path, so that a file beside it hides no library.
    module = importlib.util.module_from_spec(spec)
    sys.modules[name] = module
    if str(path.parent) not in sys.path:
        sys.path.append(str(path.parent))

    try:
        with import_watch.watched():
            spec.loader.exec_module(module)
    except (Exception, SystemExit) as error:
        del sys.modules[name]  # or the next attempt would return the incomplete module
        if isinstance(error, LoadError):
            raise
        package = path.relative_to(_wanted_root(path)).parts[0]
        if isinstance(error, ImportError) and package != path.name:
            raise LoadError(
                f"load {reference}: {short(error)}; it imports from its package, but the name {package!r} is"
                " taken or invalid (rename that directory)"
            ) from error
        raise LoadError(f"load {reference}: {short(error)}") from error
    return module


def _module_name(path: Path) -> str:
    """Return the name under which a file is imported: its stem, with a hash if another module has that
    name.
    """
    name = path.stem
    imported = sys.modules.get(name)
    installed = importlib.util.find_spec(name) if name.isidentifier() else None
    for known in (imported, installed):
        if known is not None and getattr(known, "__file__", getattr(known, "origin", "")) != str(path):
            return f"{name}_{hashlib.blake2b(str(path).encode(), digest_size=4).hexdigest()}"
    return name


def _root(path: Path) -> Path:
    """Return the directory that must be on `sys.path` to import the file: the one above its package if the
    file imports from that package, and otherwise its own. It is also its own if the package's name is
    invalid, or another module has that name.
    """
    root = _wanted_root(path)
    parts = path.relative_to(root).with_suffix("").parts
    if len(parts) > 1 and all(map(str.isidentifier, parts)) and _is_only_at(root / parts[0]):
        return root
    return path.parent


def _wanted_root(path: Path) -> Path:
    """Return the directory above the file's package if the file imports from that package, and otherwise the
    file's directory.
    """
    try:
        with warnings.catch_warnings(action="ignore"):
            nodes = list(ast.walk(ast.parse(path.read_bytes())))
    except (OSError, SyntaxError, ValueError, RecursionError):  # the import reports what is wrong
        return path.parent
    tops = _imported_tops(nodes, path)
    depth = max((node.level for node in nodes if isinstance(node, ast.ImportFrom)), default=0)
    for number, parent in enumerate(path.parents, 1):
        is_beside = importlib.machinery.PathFinder.find_spec(parent.name or "-", [str(path.parent)])
        if parent.name in tops and not is_beside and _is_only_at(parent):
            depth = max(depth, number)
    while 0 < depth < len(path.parents) - 1 and (path.parents[depth] / "__init__.py").is_file():
        depth += 1
    return path.parents[min(depth, len(path.parents) - 1)]


def _imported_tops(nodes: list[ast.AST], path: Path) -> set[str]:
    """Return the top-level packages and modules that the file at `path` imports absolutely, such as `a` for
    `import a.b`. `nodes` are its syntax nodes. The file's own package also counts if a string names one of
    its modules, as in Django's settings.
    """
    names: list[str] = []
    for node in nodes:
        if isinstance(node, ast.Import):
            names += [alias.name for alias in node.names]
        elif isinstance(node, ast.ImportFrom) and not node.level:
            names.append(node.module or "")
    if (path.parent / "__init__.py").is_file():  # Django names its modules in strings
        siblings = {f"{path.parent.name}.{each.stem}" for each in path.parent.glob("*.py")}
        names += siblings.intersection(node.value for node in nodes if isinstance(node, ast.Constant))
    return {name.partition(".")[0] for name in names}


def _is_only_at(package: Path) -> bool:
    """Return whether the name of the directory `package` is free for it: no module of that name can be
    imported, or the one that can is this directory.
    """
    spec = _installed_spec(package.name)
    return spec is None or str(package) in (spec.submodule_search_locations or ())


def _import_from_package(reference: str, path: Path, root: Path) -> ModuleType:
    parts = path.relative_to(root).with_suffix("").parts
    sys.path += [str(each) for each in (root, path.parent) if str(each) not in sys.path]
    return _import_module(reference, ".".join(parts).removesuffix(".__init__"))


def _installed_spec(top: str) -> importlib.machinery.ModuleSpec | None:
    try:
        return importlib.util.find_spec(top) if top.isidentifier() else None
    except (ImportError, ValueError):
        return None


def _in_working_directory(top: str) -> importlib.machinery.ModuleSpec | None:
    """Return the spec of a top-level module in the working directory, where uvicorn looks too.

    Return None if there is none, or if an installed module has the name, so that none of ours is replaced.
    """
    try:
        here = importlib.machinery.PathFinder.find_spec(top, [str(Path.cwd())]) if top else None
    except FileNotFoundError:  # the directory was deleted
        return None
    if here is None:
        return None
    installed = _installed_spec(top)
    if installed is not None and installed.origin != here.origin:
        return None
    return here


def _import_module(reference: str, name: str) -> ModuleType:
    if _in_working_directory(name.partition(".")[0]) and str(Path.cwd()) not in sys.path:
        sys.path.append(str(Path.cwd()))
    try:
        with import_watch.watched():
            return importlib.import_module(name)
    except LoadError:
        raise
    except ModuleNotFoundError as error:
        if error.name and (name == error.name or name.startswith(f"{error.name}.")):
            raise LoadError(
                f"load {reference}: no module {name} (to load a file, write {name}.py)"
            ) from error
        raise LoadError(f"load {reference}: {short(error)}") from error
    except (Exception, SystemExit) as error:
        raise LoadError(f"load {reference}: {short(error)}") from error


def _suggest(name: str, module: ModuleType) -> str:
    own = [n for n, value in vars(module).items() if getattr(value, "__module__", "") == module.__name__]
    close = difflib.get_close_matches(name, own, n=1)
    if close:
        return f" (did you mean {close[0]}?)"
    return f" (it defines: {', '.join(own)})" if own else ""


def short(error: BaseException) -> str:
    """Return the error with the innermost place outside juneau in its traceback, such as `KeyError: 'x'
    (app.py, line 3)`. For SystemExit, return advice instead.
    """
    if isinstance(error, import_watch.EndlessImport):
        return str(error)
    if isinstance(error, SystemExit):
        return f"it exits when it is imported, with {error!r} ({import_watch.ADVICE})"
    if isinstance(error, SyntaxError):
        return f"{type(error).__name__}: {error.msg} ({error.filename}, line {error.lineno})"
    place = function = ""
    for frame, line in traceback.walk_tb(error.__traceback__):
        file = frame.f_code.co_filename
        function = frame.f_code.co_name
        if not Path(file).is_relative_to(_JUNEAU) and not file.startswith("<frozen "):
            place = f" ({Path(file).name}, line {line})"
    if isinstance(error, PermissionError) and function == "listen":  # a sandbox refuses it
        place += f"; a server cannot listen at import ({import_watch.ADVICE})"
    if isinstance(error, FileNotFoundError) and str(error.filename).startswith(str(secret_files.DIRECTORY)):
        place += "; only a running worker has the Secret, so read it in a lifespan, or give `app` a function"
    return f"{type(error).__name__}: {error}{place}"
