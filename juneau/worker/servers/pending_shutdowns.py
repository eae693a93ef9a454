"""What the patches of uvicorn, hypercorn and aiohttp share: each notes how its server is shut down."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator, Mapping
from functools import partial, wraps
from types import ModuleType
from typing import TypeAlias

from juneau.base.import_patches import ImportPatches, Patch
from juneau.sockets.scope import current
from juneau.worker.servers.lifespans import Hook, Lifespan

Method: TypeAlias = Callable[..., Awaitable[None]]
MethodPatches: TypeAlias = Mapping[str, list[tuple[str, str, Method]]]
"""The methods to patch, by module. Each entry has a class name, a method name, and the replacement, which
gets the replaced method as its first argument.
"""


def is_in_service() -> bool:
    return getattr(current.get(), "shutdowns", None) is not None


def pending_shutdowns() -> dict[object, Hook]:
    """Return `Shutdowns.pending` of the service whose code is running, or an unused dict if none is."""
    shutdowns = getattr(current.get(), "shutdowns", None)
    return {} if shutdowns is None else shutdowns.pending


async def start_lifespan(owner: object, app: object, startup: Hook, shutdown: Hook) -> Hook:
    """Start a lifespan of the web application `app` by running `startup`, and return a function that ends it.
    Until that function is called, it is among the service's pending shutdowns, with the library's object
    `owner` as its key.
    """
    lifespan = Lifespan(app)
    pending = pending_shutdowns()

    async def end() -> None:
        pending.pop(owner, None)
        await lifespan.end()

    await lifespan.start(startup, shutdown)
    pending[owner] = end
    return end


def patch_for_services(patches: MethodPatches, protection: str = "") -> None:
    """Apply the patches for the rest of the process, also to modules that are imported later. They do not
    affect code that belongs to no service.
    """

    def patches_of(module: ModuleType) -> Iterator[Patch]:
        for owner, name, new in patches[module.__name__]:
            yield getattr(module, owner), name, partial(_only_for_services, new=new)

    ImportPatches(dict.fromkeys(patches, patches_of), protection).apply_permanently()


def _only_for_services(real: Method, new: Method) -> Method:
    @wraps(real)
    async def either(*args: object, **kwargs: object) -> None:
        if is_in_service():
            await new(real, *args, **kwargs)
        else:
            await real(*args, **kwargs)

    return either
