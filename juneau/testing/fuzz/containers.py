"""Measures the lists, sets and dicts of a program, to find those that grow with each client.

Counting all objects would count those of the simulated network too, and would not say what holds them. So
this module follows the references from the program's own modules, objects and frames.

It imports only the standard library, because the script of a finding contains it.
"""

import asyncio
import collections
import gc
import queue
import socket
import sys
import threading
import traceback
import types
from collections.abc import Collection, Iterator
from typing import Any, NamedTuple

CONTAINERS = dict, list, set, collections.deque
OF_A_CONNECTION = (
    *(socket.socket, asyncio.BaseTransport, asyncio.BaseProtocol, asyncio.StreamReader, asyncio.StreamWriter),
    *(asyncio.Task, asyncio.Queue, threading.Thread, queue.Queue),
)
"""The classes of objects that serve a client, and are no data that it has stored."""
NOT_FOLLOWED = "juneau", "asyncio", "_asyncio", "weakref", "_weakrefset", "_pytest", "hypothesis", "typing"


class Growth(NamedTuple):
    """A container that has grown with each client."""

    name: str
    holds_connections: bool
    """Whether it has gained an object of a class in `OF_A_CONNECTION` with each client."""
    size: int


def attributes_of(value: Any) -> dict[str, Any]:
    """Return an object's attributes without running its code, which may fail, as for a proxy."""
    attributes = {}
    for kind in type(value).__mro__:
        for name, member in vars(kind).items():
            try:
                if name == "__dict__" and type(member) is types.GetSetDescriptorType:
                    attributes.update(member.__get__(value))
                elif type(member) is types.MemberDescriptorType and "__slots__" in vars(kind):
                    attributes[name] = member.__get__(value)
            except AttributeError:  # an empty slot
                continue
    return attributes


def references_of(name: str, value: Any, modules: Collection[str]) -> Iterator[tuple[str, Any]]:
    """Yield what `value` refers to, each with a name. The items of a container have its `name`."""
    kind = type(value)
    owner = kind.__name__
    members: dict[str, Any] = {}

    if issubclass(kind, (*CONTAINERS, tuple, types.CellType, types.MethodType)):
        yield from ((name, item) for item in gc.get_referents(value))
    elif kind is types.FrameType:
        if value.f_globals.get("__name__") in modules:
            owner = value.f_code.co_name
            members = dict(value.f_locals)
    elif kind is types.FunctionType:
        if value.__module__ in modules:
            # A variable of a closure has the same name as in the frame that has created it.
            owner = value.__qualname__.rpartition(".<locals>")[0].rpartition(".")[2] or value.__name__
            members = dict(zip(value.__code__.co_freevars, value.__closure__ or (), strict=True))
            members["defaults"] = value.__defaults__
    elif issubclass(kind, type):
        if vars(value).get("__module__") in modules:
            owner = value.__name__
            members = dict(vars(value))
    elif not issubclass(kind, types.ModuleType):
        module = str(kind.__module__)
        if module in modules or module.partition(".")[0] not in NOT_FOLLOWED:
            members = attributes_of(value)

    yield from ((f"{owner}.{key}", item) for key, item in members.items() if not str(key).startswith("__"))


def containers_of(files: Collection[str], server: object) -> dict[int, tuple[str, Any]]:
    """Return the containers that `server` and the code in `files` can reach, with their names, by id."""
    gc.collect()
    modules = set()
    roots: list[tuple[str, Any]] = []
    for name, module in sorted(sys.modules.items()):
        variables = vars(module) if type(module) is types.ModuleType else {}
        if str(variables.get("__file__")).endswith(tuple(files)):
            modules.add(name)
            roots += [(key, value) for key, value in variables.items() if not key.startswith("__")]

    roots.append(("server", server))
    objects = gc.get_objects()
    roots += [(type(value).__name__, value) for value in objects if str(type(value).__module__) in modules]
    roots += [("", value) for value in objects if type(value) is types.FunctionType]
    roots += [("", value.cr_frame) for value in objects if type(value) is types.CoroutineType]
    for innermost in sys._current_frames().values():
        roots += [("", frame) for frame, _ in traceback.walk_stack(innermost)]

    reached: dict[int, tuple[str, Any]] = {}
    pending = collections.deque(roots)
    while pending:
        name, value = pending.popleft()
        if id(value) not in reached and type(value) not in (str, bytes, int, float):
            reached[id(value)] = name, value
            pending += references_of(name, value, modules)
    return {key: named for key, named in reached.items() if issubclass(type(named[1]), CONTAINERS)}


def size_of(container: Any) -> int:
    """Return the number of items, or 0 for a container that limits it."""
    if issubclass(type(container), collections.deque) and container.maxlen is not None:
        return 0
    base: Any = next(kind for kind in CONTAINERS if issubclass(type(container), kind))
    return int(base.__len__(container))


def count_connections(container: Any) -> int:
    """Count the objects of the classes in `OF_A_CONNECTION` that are at most four references away."""
    connections = set()
    level = {id(container): container}
    for _ in range(4):
        items = [item for value in level.values() for _, item in references_of("", value, ())]
        functions = [value for value in level.values() if type(value) is types.FunctionType]
        items += [cell for function in functions for cell in function.__closure__ or ()]
        level = {id(item): item for item in items}
        connections |= {key for key, item in level.items() if issubclass(type(item), OF_A_CONNECTION)}
    return len(connections)


class GrowthWatch:
    """Narrows the containers of a program down to those that grow with each round of clients."""

    def __init__(self, files: Collection[str], server: object) -> None:
        containers = containers_of(files, server).values()
        self._candidates = [(name, container, size_of(container)) for name, container in containers]
        self._clients = 0

    def after(self, clients: int) -> list[Growth]:
        """Return the containers that have gained an item for each of these further clients, as before."""
        gc.collect()
        self._clients += clients
        self._candidates = [
            (name, container, size_of(container))
            for name, container, size in self._candidates
            if size_of(container) >= size + clients
        ]
        return [
            Growth(name, count_connections(container) >= self._clients, size)
            for name, container, size in self._candidates
        ]
