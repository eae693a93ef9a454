"""Formats the parameters of functions and constructors, and the declarations of variables."""

from __future__ import annotations

import ast
import re
from typing import Final

from scripts.api_reference.definitions import Assignment, Definition, Function, Module

WIDTH: Final = 100
"""A longer signature gets a line for each parameter."""
_SHOWN_DECORATORS: Final = ("classmethod", "staticmethod", "contextmanager", "asynccontextmanager")
"""The decorators that change how a function is called."""


def of_function(function: Definition, *, is_method: bool) -> str:
    node = function.node
    assert isinstance(node, Function)
    decorators = [name for name in function.decorators() if name in _SHOWN_DECORATORS]
    parameters = _parameters(function, skip_first=is_method and "staticmethod" not in decorators)
    keyword = "async def" if isinstance(node, ast.AsyncFunctionDef) else "def"
    returned = f" -> {function.module.text(node.returns)}" if node.returns else ""
    lines = [f"@{name}" for name in decorators]
    return "\n".join([*lines, _wrap(f"{keyword} {function.name}", parameters, returned)])


def of_class(cls: Definition) -> str:
    parameters = constructor_parameters(cls)
    return _wrap(f"class {cls.name}", parameters, "") if parameters else f"class {cls.name}"


def of_variable(variable: Definition) -> str:
    """Return `name: type = value`, or as much of it as the source has. A property counts as a variable."""
    node, module = variable.node, variable.module
    if isinstance(node, Function):
        return _declaration(variable.name, module.text(node.returns) if node.returns else "", "")
    assert isinstance(node, Assignment)
    annotation = module.text(node.annotation) if isinstance(node, ast.AnnAssign) else ""
    target = node.target if isinstance(node, ast.AnnAssign) else node.targets[0]
    # What `__init__` assigns to an attribute is written in terms of local variables, which say nothing here.
    value = _default(module, node.value) if isinstance(target, ast.Name) else ""
    if re.match(r"_[A-Z][a-z]\w*\(", value):  # an internal descriptor: show only the type of what it returns
        annotation, value = annotation.partition("[")[2].removesuffix("]"), ""
    if annotated := re.match(r"Annotated\[\s*(\w+),", value):  # its metadata is internal
        value = f"Annotated[{annotated[1]}, ...]"
    return _declaration(variable.name, "" if annotation in ("Final", "TypeAlias") else annotation, value)


def constructor_parameters(cls: Definition) -> list[str]:
    """Return the parameters of the nearest constructor in juneau. There are none if a library has it."""
    for each in cls.lineage():
        members = each.members()
        if constructor := members.get("__init__") or members.get("__new__"):
            return _parameters(constructor, skip_first=True)
        if "dataclass" in each.decorators() or "NamedTuple" in each.bases():
            return _field_parameters(each)
    return []


def _parameters(function: Definition, *, skip_first: bool) -> list[str]:
    assert isinstance(function.node, Function)
    arguments, module = function.node.args, function.module

    def parameter(argument: ast.arg, default: ast.expr | None = None, stars: str = "") -> str:
        annotation = module.text(argument.annotation) if argument.annotation else ""
        return _declaration(stars + argument.arg, annotation, module.text(default) if default else "")

    positional = [*arguments.posonlyargs, *arguments.args]
    defaults = [None] * (len(positional) - len(arguments.defaults)) + [*arguments.defaults]
    found = list(map(parameter, positional, defaults))
    if arguments.posonlyargs:
        found.insert(len(arguments.posonlyargs), "/")
    if arguments.vararg:
        found.append(parameter(arguments.vararg, stars="*"))
    elif arguments.kwonlyargs:
        found.append("*")
    found += map(parameter, arguments.kwonlyargs, arguments.kw_defaults)
    if arguments.kwarg:
        found.append(parameter(arguments.kwarg, stars="**"))
    return found[1:] if skip_first else found


def _field_parameters(cls: Definition) -> list[str]:
    """Return the parameters that Python makes from the fields of a dataclass or a named tuple."""
    positional: dict[str, str] = {}
    keyword_only: dict[str, str] = {}
    for each in reversed([*cls.lineage()]):
        assert isinstance(each.node, ast.ClassDef)
        module = each.module
        by_keyword = any(
            _keywords(module, call).get("kw_only") == "True" for call in each.node.decorator_list
        )
        for name, field in each.members().items():
            if not isinstance(field.node, ast.AnnAssign):
                continue
            annotation = module.text(field.node.annotation)
            options = _keywords(module, field.node.value)
            if annotation.endswith("KW_ONLY"):
                by_keyword = True
            elif not annotation.startswith("ClassVar") and options.get("init") != "False":
                group = keyword_only if by_keyword or options.get("kw_only") == "True" else positional
                group[name] = _declaration(name, annotation, _default(module, field.node.value))
    return [*positional.values(), *(["*"] if keyword_only else []), *keyword_only.values()]


def _default(module: Module, value: ast.expr | None) -> str:
    """Return an assigned value. For a field of a dataclass or of pydantic, return that field's default."""
    if value is None:
        return ""
    if isinstance(value, ast.Call) and module.text(value.func).rpartition(".")[2] in ("field", "Field"):
        options = _keywords(module, value)
        if value.args:
            return module.text(value.args[0])
        return "..." if "default_factory" in options else options.get("default", "")
    return module.text(value)


def _keywords(module: Module, call: ast.expr | None) -> dict[str | None, str]:
    return {each.arg: module.text(each.value) for each in call.keywords} if isinstance(call, ast.Call) else {}


def _declaration(name: str, annotation: str, value: str) -> str:
    return name + (f": {annotation}" if annotation else "") + (f" = {value}" if value else "")


def _wrap(start: str, parameters: list[str], end: str) -> str:
    line = f"{start}({', '.join(parameters)}){end}"
    if len(line) <= WIDTH:
        return line
    return "\n".join([f"{start}(", *(f"    {each}," for each in parameters), f"){end}"])
