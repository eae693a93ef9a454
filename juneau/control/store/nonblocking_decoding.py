"""Decodes the responses of an API server without blocking the event loop.

A tenant can store objects of 1.5 MB, and a list has 500 objects on each page. `json.loads` and pydantic would
each hold the GIL from the first byte to the last.
"""

from __future__ import annotations

import asyncio
import json
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import cache
from typing import Any, Final, Literal, TypeVar, get_args, get_origin

from pydantic import BaseModel, ValidationError

from juneau.base.time_slices import checkpoint
from juneau.control.api.resources.unknown_values import UnknownValues
from juneau.control.store.cached_objects import share_parts

_BYTES_PER_STEP: Final = 64 << 10
_MODELS_PER_STEP: Final = 200
"""The most nested pydantic models that are validated without yielding to the event loop. That takes about
half a millisecond, as does parsing 64 KiB of JSON.
"""
_HOLD_S: Final = 0.000_3
"""The seconds for which the JSON parser's thread holds the GIL at a time. Python's own interval is 5 ms, and
the event loop would wait that long after each system call.
"""
_RELEASE_S: Final = 0.000_02
"""The seconds for which the JSON parser's thread sleeps between its time slices, so that the event loop gets
the GIL.
"""
_PARSER: Final = ThreadPoolExecutor(1, "json")
"""The executor that parses long JSON texts. It has one thread, so that the event loop competes with only one
for the GIL.
"""

_M = TypeVar("_M", bound=BaseModel)


async def loads(text: bytes) -> Any:
    """Parse JSON as `json.loads` does. A long text is parsed in another thread."""
    if len(text) > _BYTES_PER_STEP:
        return await asyncio.get_running_loop().run_in_executor(_PARSER, _loads_with_pauses, text)
    await checkpoint()
    return json.loads(text)


def _loads_with_pauses(text: bytes) -> Any:
    due = 0.0

    def pause(parsed: object) -> object:
        nonlocal due
        if time.perf_counter() >= due:
            time.sleep(_RELEASE_S)
            due = time.perf_counter() + _HOLD_S
        return parsed

    return json.loads(text, object_hook=pause)


async def validate(
    model: type[_M],
    data: dict[str, Any],
    extra: Literal["ignore"] | None,
    unknown: UnknownValues | None = None,
) -> _M:
    """Validate `data` as `model.model_validate` does, in short steps. `unknown` is its context.

    In a large object, the nested models are validated first, one by one. If the object is small and `extra`
    is "ignore", the result shares strings and sets with other objects, to save memory.
    """
    is_large = _count(model, data, _MODELS_PER_STEP) > _MODELS_PER_STEP
    if is_large:
        data = dict(data)
        for name, inner in _nested(model):
            value = data.get(name)
            if isinstance(value, list):
                data[name] = [await _validate_part(inner, each, extra, unknown) for each in value]
            elif value is not None:
                data[name] = await _validate_part(inner, value, extra, unknown)
    await checkpoint()
    found = model.model_validate(data, extra=extra, context=unknown)
    if extra == "ignore" and not is_large:  # the names of unknown fields must not be kept for sharing
        share_parts(found)
    return found


async def _validate_part(
    model: type[BaseModel], data: object, extra: Literal["ignore"] | None, unknown: UnknownValues | None
) -> object:
    """Validate a nested model. Return an invalid one as it is, so that the error has the full path."""
    with suppress(ValidationError):
        if isinstance(data, dict):
            return await validate(model, data, extra, unknown)
    return data


def _count(model: type[BaseModel], data: object, limit: int) -> int:
    """Return how many pydantic objects validating the JSON `data` as `model` would create, including the
    outermost one. Counting stops as soon as the number exceeds `limit`.
    """
    count = 1
    if isinstance(data, dict):
        for name, inner in _nested(model):
            value = data.get(name)
            if value:
                for each in value if isinstance(value, list) else (value,):
                    count += _count(inner, each, limit - count)
                    if count > limit:
                        return count
    return count


@cache
def _nested(model: type[BaseModel]) -> tuple[tuple[str, type[BaseModel]], ...]:
    """Return the fields of `model` that hold nested pydantic models, each as its JSON name and the nested
    class. Sequences of models are included; dicts, and unions of several model classes, are not.
    """
    fields = {field.alias or name: [*_models(field.annotation)] for name, field in model.model_fields.items()}
    return tuple((name, found[0]) for name, found in fields.items() if len(found) == 1)


def _models(annotation: Any) -> Iterator[type[BaseModel]]:
    origin = get_origin(annotation)
    if origin is None and isinstance(annotation, type) and issubclass(annotation, BaseModel):
        yield annotation
    elif origin is not dict:
        for each in get_args(annotation):
            yield from _models(each)
