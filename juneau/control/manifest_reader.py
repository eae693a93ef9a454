"""Reads manifests from files and directories. Each resource keeps the file and line where it was written."""

from __future__ import annotations

import json
import logging
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Any, Final

from pydantic import ValidationError
from pydantic_core import ErrorDetails

from juneau.control import yaml_reader
from juneau.control.api.discovery.unknown_kind_or_typo import READ, diagnose_unknown_kind
from juneau.control.api.manifest.allowlists import Opened, find_null_allowlists, find_refused_allowlists
from juneau.control.api.manifest.cidr_normalization import NormalizedCidr, find_normalized_cidrs
from juneau.control.api.manifest.exported_object_cleanup import is_recreated_by_controller
from juneau.control.api.manifest.go_project_fields import find_remedy
from juneau.control.api.manifest.manifest_errors import (
    Manifest,
    ManifestError,
    Problem,
    did_you_mean,
    printable,
)
from juneau.control.api.resources import CustomResource, Resource
from juneau.control.yaml_reader import Document, Unreadable

log = logging.getLogger(__name__)

SUFFIXES: Final = (".yaml", ".yml", ".json")
_STDIN: Final = Path("/dev/stdin")
_MAX_CHARACTERS: Final = 16 << 20
"""The most characters of one file, because a device such as /dev/zero never ends. Thousands of Pods need 1
MiB.
"""
_MAX_BYTES: Final = 4 * _MAX_CHARACTERS
_MAX_OBJECT: Final = 3 << 20
"""The most characters in the JSON of one object. A Kubernetes API server takes no larger request."""
_MAX_PROBLEMS: Final = 1_000
"""The number of problems after which reading stops, because such a file is not a manifest."""
_OF_STRINGS: Final = frozenset(
    ("labels", "annotations", "matchLabels", "data", "stringData", "binaryData", "command", "args")
)
"""The names of the mappings and lists in which Kubernetes reads null as the empty string."""

_EXPECTED: Final = {
    "model_type": "a mapping",
    "dict_type": "a mapping",
    "tuple_type": "a list",
    "list_type": "a list",
    "string_type": "a string",
}
"""What a field needs, in words, by the type of pydantic's error."""
_HINTS: Final = {"string_type": "put it in quotes", "tuple_type": "write [a, b]", "list_type": "write [a, b]"}


def load(
    paths: Iterable[Path],
    warn: Callable[[str], object] = log.warning,
    namespace: str = "",
) -> list[Manifest]:
    """Return the resources in these files, and in the `*.yaml`, `*.yml` and `*.json` files of directories.

    `-` is the standard input. `warn` gets a line for each warning, and for the kinds that are skipped.
    `namespace` is kubectl's `-n`: the namespace of objects that name none; any other is an error.

    Raises ManifestError with all problems, not only the first one.
    """
    paths = list(paths)
    reader = _Reader(warn, namespace)
    for path in _files(paths, reader.problems):
        reader.read_file(path)
    if reader.is_empty:
        reader.problems.append(Problem(", ".join(map(str, paths)), "", "no resource found"))
    return reader.result()


def parse(text: str, path: str = "<text>", warn: Callable[[str], object] = log.warning) -> list[Manifest]:
    """Return the resources in the text of one file, which messages call `path`. Raise ManifestError with all
    problems if the text has any.
    """
    reader = _Reader(warn)
    reader.read_text(text, path)
    return reader.result()


def _files(paths: Iterable[Path], problems: list[Problem]) -> Iterator[Path]:
    for path in paths:
        if not path.is_dir():
            yield path
            continue
        inside = sorted(p for p in path.iterdir() if p.suffix in SUFFIXES and p.is_file())
        if not inside:
            problems.append(
                Problem(str(path), "", "no manifest in this directory", "name them *.yaml, *.yml or *.json")
            )
        yield from inside


class _Reader:
    def __init__(self, warn: Callable[[str], object], namespace: str = "") -> None:
        self._namespace = namespace
        self.problems: list[Problem] = []
        self._found: list[Manifest] = []
        self._skipped: Counter[str] = Counter()
        self._has_documents = False
        self._warn = warn
        self._path = ""
        self._warned: set[str] = set()
        """The warnings that the current file has caused. Each is reported only at its first line."""

    @property
    def is_empty(self) -> bool:
        return not self._has_documents and not self.problems

    def result(self) -> list[Manifest]:
        """Return the manifests that were read, without the objects that controllers would create again. Warn
        of those, and of skipped kinds that juneau does not read. Raise ManifestError if reading has found
        problems.
        """
        if self.problems:
            raise ManifestError(self.problems)
        keys = {manifest.resource.key for manifest in self._found}
        kept: list[Manifest] = []
        made_anew: Counter[str] = Counter()
        for manifest in self._found:
            if is_recreated_by_controller(manifest.resource, keys):
                made_anew[manifest.resource.kind] += 1
            else:
                kept.append(manifest)
        for kinds, why in ((self._skipped, "juneau does not read"), (made_anew, "controllers make")):
            if kinds:
                listed = ", ".join(f"{count} {kind}" for kind, count in sorted(kinds.items()))
                self._warn(printable(f"skipped what {why}: {listed}"))
        return kept

    def read_file(self, path: Path) -> None:
        self._path = str(path)
        self._warned = set()
        source = _STDIN if str(path) == "-" else path
        too_long = Unreadable(0, f"more than {_MAX_CHARACTERS} characters", "split the file")
        try:
            with source.open("rb") as file:
                raw = file.read(_MAX_BYTES + 1)
            if len(raw) > _MAX_BYTES:
                raise too_long
            text = yaml_reader.decode(raw, self._warn_at)
            if len(text) > _MAX_CHARACTERS:
                raise too_long
        except OSError as error:
            self._refuse(0, "", (error.strerror or str(error)).lower())
        except Unreadable as error:
            self._refuse(error.line, "", str(error), error.hint)
        else:
            self.read_text(text, str(path))

    def read_text(self, text: str, path: str) -> None:
        self._path = path
        try:
            for whole in yaml_reader.read(text, self._warn_at):
                self._has_documents = True
                for document in _items(whole):
                    if len(self.problems) >= _MAX_PROBLEMS:
                        raise Unreadable(document.line, "too many problems: the rest is not read")
                    self._read(document)
        except Unreadable as error:
            self._refuse(error.line, "", str(error), error.hint)

    def _read(self, document: Document) -> None:
        data = document.data
        if not isinstance(data, dict):
            self._refuse(document.line, "", f"expected a mapping, got {_type(data)}")
            return
        version = data.get("apiVersion")
        kind = data.get("kind")
        model = READ.get((str(version), str(kind)))
        if model is not None:
            self._read_resource(document, model)
            return
        wrong = diagnose_unknown_kind(version, kind)
        if wrong:
            self._refuse(document.line_of(["kind"]), _what(data), *wrong)
        else:
            self._skipped[str(kind)] += 1

    def _read_resource(self, document: Document, model: type[Resource]) -> None:
        data = document.data
        what = _what(data)
        for line, key in document.repeated_keys:
            # As with unknown fields, a mistake could open or close a network.
            if issubclass(model, CustomResource):
                self._refuse(line, "", f"not YAML: key {key!r} given twice")
                return
            self._warn_at(line, f"key {key!r} given twice: the last one counts")
        if len(json.dumps(data, ensure_ascii=False, separators=(",", ":"))) > _MAX_OBJECT:
            cause = f"larger than {_MAX_OBJECT >> 20} MiB as JSON, which an API server refuses"
            self._refuse(document.line, what, cause, "split it")
            return
        given = _given(data)
        metadata = given.get("metadata")
        if self._namespace and model.namespaced and isinstance(metadata, dict):
            named = metadata.setdefault("namespace", self._namespace)
            if named != self._namespace:
                cause = f"namespace {named!r} does not match --namespace {self._namespace}"
                self._refuse(document.line_of(["metadata", "namespace"]), what, cause, "remove one of them")
                return
        try:
            resource = model.model_validate(given)
        except ValidationError as error:
            for loc, cause, hint in _explain(model, error):
                self._refuse(document.line_of(loc), what, cause, hint)
            return
        for each in find_refused_allowlists(resource.kind, data):
            if each.path[0] == "spec":  # in an annotation, null is the empty string, which allows nothing
                self._refuse(document.line_of(each.path), what, each.refusal)
        found: list[NormalizedCidr | Opened] = [
            *find_normalized_cidrs(data, resource),
            *find_null_allowlists(resource.kind, data),
        ]
        warnings = (Problem(self._where(document.line_of(each.path)), what, str(each)) for each in found)
        self._found.append(Manifest(self._where(document.line), resource, tuple(map(str, warnings))))

    def _where(self, line: int) -> str:
        return f"{self._path}:{line}" if line else self._path

    def _refuse(self, line: int, what: str, cause: str, hint: str = "") -> None:
        self.problems.append(Problem(self._where(line), what, cause, hint))

    def _warn_at(self, line: int, text: str) -> None:
        if text not in self._warned:
            self._warned.add(text)
            self._warn(str(Problem(self._where(line), "", text)))


def _items(document: Document) -> Iterator[Document]:
    """Yield the document, or its items if it is a List. The items of a PodList need not name their kind."""
    data = document.data
    kind = data.get("kind") if isinstance(data, dict) else None
    is_list = isinstance(kind, str) and kind.endswith("List") and "items" in data
    if not is_list or not isinstance(data["items"], list | None):
        yield document
        return

    repeated = sorted(document.repeated_keys, reverse=True)
    items: Any = data["items"] or []
    for index, item in enumerate(items):
        if isinstance(item, dict) and kind != "List" and not item.keys() & {"apiVersion", "kind"}:
            item.update(apiVersion=data.get("apiVersion"), kind=str(kind).removesuffix("List"))

        # Each item gets the repeated keys on its own lines, so that a message names the right object.
        is_last = index + 1 == len(items)
        own = []
        while repeated and (is_last or repeated[-1][0] < items.lines[index + 1]):
            own.append(repeated.pop())
        yield from _items(Document(item, items.lines[index], own))


def _given(data: dict[str, Any]) -> dict[str, Any]:
    """Return a copy of a manifest as an API server reads it. The status is removed, and so are a namespace
    that is "" and most keys whose value is null.
    """
    given = _without_nulls({key: value for key, value in data.items() if key != "status"}, "")
    metadata = given.get("metadata")
    if isinstance(metadata, dict) and metadata.get("namespace") == "":
        del metadata["namespace"]
    return dict(given)


def _without_nulls(value: Any, name: str, above: str = "") -> Any:
    """Return a copy of `value` without the keys whose value is null. In mappings and lists of strings, such
    as `labels` and `args`, null becomes "" instead. In a service's settings in `virtualServices`, it stays.

    `name` is the key that `value` has in its mapping, and `above` is the key of that mapping.
    """
    if isinstance(value, list):
        empty: Any = "" if name in _OF_STRINGS else None
        return [empty if item is None else _without_nulls(item, "") for item in value]
    if not isinstance(value, dict):
        return value
    if name in _OF_STRINGS:
        return {key: "" if item is None else item for key, item in value.items()}
    is_settings = above == "virtualServices"  # there null may undo a setting of the Vpc
    return {k: _without_nulls(item, k, name) for k, item in value.items() if item is not None or is_settings}


def _type(value: object) -> str:
    return next(kind.__name__ for kind in type(value).__mro__ if kind.__module__ == "builtins")


def _what(data: dict[Any, Any]) -> str:
    metadata = data.get("metadata")
    name = metadata.get("name") if isinstance(metadata, dict) else None
    return " ".join(str(part) for part in (data.get("kind"), name) if part)


def _explain(
    model: type[Resource], error: ValidationError
) -> Iterator[tuple[tuple[int | str, ...], str, str]]:
    """Yield for each wrong field its path of keys and indexes, the cause, and a hint or "". If there are more
    than `_MAX_PROBLEMS`, yield only one tuple, whose cause has their number.
    """
    if error.error_count() > _MAX_PROBLEMS:
        yield (), f"{error.error_count()} values are wrong", ""
        return
    seen: set[tuple[int | str, ...]] = set()
    for item in error.errors(include_url=False):
        loc = tuple(part for part in item["loc"] if not (isinstance(part, str) and part in ("int", "str")))
        if loc in seen:  # each branch of a union reports the same field
            continue
        seen.add(loc)
        field = ".".join(map(str, loc))
        hint = ""
        if item["type"] == "extra_forbidden":
            cause = f"{field}: unknown field"
            hint = find_remedy(model.__name__, loc) or _suggest(model, loc)
        elif item["type"] == "missing":
            cause = f"{field}: required"
        else:
            cause = f"{field}: {_wrong(item)}"
            hint = _HINTS.get(item["type"], "")
        yield loc, cause, hint


def _wrong(error: ErrorDetails) -> str:
    """Describe an invalid value. Pydantic's own messages use Python's names for types."""
    kind = error["type"]
    limits = error.get("ctx", {})
    if kind in _EXPECTED:
        return f"expected {_EXPECTED[kind]}, got {_type(error['input'])}"
    if kind == "too_short":
        return f"needs at least {limits['min_length']}, got {limits['actual_length']}"
    if kind == "too_long":
        return f"at most {limits['max_length']} are allowed"
    return _lower(error["msg"].removeprefix("Value error, "))


def _suggest(model: type[Any], loc: tuple[int | str, ...]) -> str:
    """Return a hint for the unknown field at `loc`: a field with a similar name, or else all fields there.
    Return "" if the model at that place cannot be found, as inside a list.
    """
    for part in loc[:-1]:
        field = next((f for f in model.model_fields.values() if f.alias == part), None)
        if field is None:
            return ""
        alternatives = getattr(field.annotation, "__args__", (field.annotation,))
        inner = [each for each in alternatives if each is not type(None)]
        if not inner or not hasattr(inner[0], "model_fields"):
            return ""
        model = inner[0]
    names = [str(f.alias or name) for name, f in model.model_fields.items()]
    return did_you_mean(str(loc[-1]), names)


def _lower(text: str) -> str:
    return text[:1].lower() + text[1:]
