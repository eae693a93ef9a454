"""Runs examples/flags under uvicorn alone, at 127.0.0.1:8000. The Host header names the tenant.

It imports nothing of juneau, which would add to the memory with which a worker is compared.
"""

from __future__ import annotations

import importlib
import sys
from pathlib import Path
from types import ModuleType, SimpleNamespace
from typing import Any

import uvicorn


class _Tenant:
    """Stands in for `VpcService`."""

    def __init_subclass__(cls, **_: object) -> None:
        pass

    def __init__(self, name: str) -> None:
        self.vpc = SimpleNamespace(storage_key=name)


def main() -> None:
    services = ModuleType("juneau.services")
    vars(services)["VpcService"] = _Tenant
    sys.modules[services.__name__] = services
    sys.path.append(str(Path(__file__).parents[2] / "examples/flags"))
    flags = importlib.import_module("flags")
    tenants: dict[str, Any] = {}

    async def app(scope: Any, receive: Any, send: Any) -> None:
        if scope["type"] == "http":
            name = dict(scope["headers"])[b"host"].decode()
            if name not in tenants:
                tenants[name] = flags.Flags(name)
                await tenants[name].start()
            scope["state"].update(service=tenants[name], vpc=name)
        await flags.app(scope, receive, send)

    uvicorn.run(app)


if __name__ == "__main__":
    main()
