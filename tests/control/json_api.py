"""An API server in memory for any kind of object, as JSON. Requests can be lost on the way there or back."""

from __future__ import annotations

import asyncio
from copy import deepcopy
from typing import Any, Literal, TypeAlias

from juneau.control.store.api_requests import Connection
from juneau.control.store.interface import AlreadyExists, Conflict, NotFound, Unavailable

Trouble: TypeAlias = Literal["", "refused", "silent", "answer lost"]


class JsonApi:
    def __init__(self) -> None:
        self.objects: dict[str, Any] = {}
        """By path."""
        self._version = 0

    def handle(self, method: str, path: str, body: Any) -> Any:
        if method == "POST":
            path = f"{path}/{body['metadata']['name']}"
            if path in self.objects:
                raise AlreadyExists(path)
            return self._store(path, body)
        if path not in self.objects:
            raise NotFound(path)
        found = self.objects[path]
        if method == "PUT":
            if body["metadata"].get("resourceVersion") != found["metadata"]["resourceVersion"]:
                raise Conflict(path)
            return self._store(path, body)
        if method == "PATCH":
            return self._store(path, _patched(found, body))
        return deepcopy(found)

    def _store(self, path: str, found: Any) -> Any:
        self._version += 1
        found = deepcopy(found)
        found["metadata"]["resourceVersion"] = str(self._version)
        self.objects[path] = found
        return deepcopy(found)


class Client(Connection):
    where = "memory"

    def __init__(self, api: JsonApi) -> None:
        self.trouble: Trouble = ""
        self._api = api

    async def __aenter__(self) -> Client:
        return self

    async def __aexit__(self, *_: object) -> None:
        pass

    async def _send(self, *_: Any) -> Any:
        raise NotImplementedError

    async def request(self, method: str, path: str, body: Any = None, **_: Any) -> Any:
        await asyncio.sleep(0.01)
        trouble = self.trouble
        if trouble == "refused":
            raise Unavailable("refused")
        if trouble == "silent":
            await asyncio.sleep(60)
            raise Unavailable("no answer")
        answer = self._api.handle(method, path, body)
        await asyncio.sleep(0.01)
        if trouble == "answer lost":
            await asyncio.sleep(60)
            raise Unavailable("no answer")
        return answer


def _patched(found: Any, changes: list[dict[str, Any]]) -> Any:
    """Apply a JSON Patch of the operations `test` and `add`."""
    found = deepcopy(found)
    for change in changes:
        *parents, last = change["path"].split("/")[1:]
        place = found
        for part in parents:
            place = place[int(part) if isinstance(place, list) else part]
        if change["op"] == "test":
            if place[last] != change["value"]:
                raise Conflict(change["path"])
        else:
            place[last] = change["value"]
    return found
