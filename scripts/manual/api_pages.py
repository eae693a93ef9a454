"""Pages of autodoc directives, for the public modules that have no committed page in docs/api."""

from __future__ import annotations

import inspect
import pkgutil
from collections.abc import Container, Iterable


def pages(names: Iterable[str]) -> dict[str, str]:
    """Return the pages for these dotted names, by their paths."""
    members: dict[str, list[str]] = {}
    for name in sorted(set(names)):
        if not inspect.ismodule(pkgutil.resolve_name(name)):
            module, _, member = name.rpartition(".")
            members.setdefault(module, []).append(member)
    names = [f"{module}.{member}" for module, found in members.items() for member in found]
    classes = {name: found for name in names if inspect.isclass(found := pkgutil.resolve_name(name))}
    # Sphinx allows one alias in the index, beside the class's own name.
    aliases = {name: found for name, found in classes.items() if name.rpartition(".")[0] != found.__module__}
    repeated = aliases.keys() - {found: name for name, found in aliases.items()}.values()
    return {f"docs/api/{module}.rst": _page(module, found, repeated) for module, found in members.items()}


def _page(module: str, members: list[str], repeated: Container[str]) -> str:
    parts = [f"{module}\n{'=' * len(module)}", f".. automodule:: {module}"]
    for name in members:
        directive = _directive(module, name) + "\n   :no-index:" * (f"{module}.{name}" in repeated)
        parts += f"{name}\n{'-' * len(name)}", directive
    return "\n\n".join(parts) + "\n"


def _directive(module: str, name: str) -> str:
    found = pkgutil.resolve_name(f"{module}.{name}")
    if inspect.isclass(found):
        foreign = [base.__name__ for base in found.__mro__ if not base.__module__.startswith("juneau.")]
        options = ["members:", "undoc-members:"]
        if "BaseModel" not in foreign:  # each resource would repeat the members of their public base class
            options.append(f"inherited-members: {', '.join(foreign)}")
        if found.__bases__ != (object,):
            options.append("show-inheritance:")
        return "\n   :".join([f".. autoclass:: {name}", *options])
    return f".. auto{'function' if inspect.isroutine(found) else 'data'}:: {name}"
