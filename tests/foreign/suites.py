"""Libraries whose own tests run on the simulated network: versions, adaptations, excluded tests."""

from __future__ import annotations

import asyncio
import socket
import threading
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

from .adapt import NETWORKS, Exclusions


@dataclass
class Suite:
    name: str
    version: str
    tests: str
    """Path of the tests in the source package."""
    needs: tuple[str, ...] = ()
    """Further packages that the tests import."""
    exclusions: Exclusions = field(default_factory=list)
    adapt: Callable[[], None] = lambda: None


def adapt_aiosmtpd() -> None:
    """Replace the controller, which runs an event loop in a thread. A simulated network has only one loop,
    which runs while any thread blocks: the controller's thread only submits its work to that loop and waits.
    """
    from aiosmtpd import controller
    from aiosmtpd.tests import conftest

    socket.getfqdn = lambda name="": name or "here"  # its tests call it only once, before there is a network
    conftest.Global.FQDN = "here"
    controller.makesock = lambda *args: socket.socket(*args)  # it stored the real class on import
    base: Any = controller.BaseThreadedController
    cancel_tasks = base.cancel_tasks

    def run(self: Any, ready: threading.Event) -> None:
        self.adapted_stop = threading.Event()
        try:
            self.server_coro = self._create_server()
            self.server = asyncio.run_coroutine_threadsafe(self.server_coro, self.loop).result()
        except Exception as error:  # noqa: BLE001 (as the original)
            self._thread_exception = error
            return
        self.loop.call_soon_threadsafe(ready.set)
        self.adapted_stop.wait()
        self.server.close()
        self.server = None

    def cancel(self: Any, stop_loop: bool = True) -> None:
        cancel_tasks(self, stop_loop=False)
        self.adapted_stop.set()

    base._run, base.cancel_tasks = run, cancel
    NETWORKS.share = True


SUITES = {
    suite.name: suite
    for suite in (
        Suite(
            name="aiosmtpd",
            version="1.4.6",
            tests="aiosmtpd/tests",
            needs=("pytest-mock",),
            adapt=adapt_aiosmtpd,
            exclusions=[
                (r"(?i)unixsocket", "unix sockets are not simulated"),
                (r"test_lmtp", "uses one server for several tests, but each test has its own network"),
                (
                    r"TestProxy::test_deliver",
                    "a blocking client in one loop, its server in another: a network has only one loop",
                ),
                (
                    r"test_(ready|factory)_timeout|test_testconn_raises",
                    "tests the controller's thread, which the adaptation replaces",
                ),
                (
                    r"test_inet_(loop|cont)stop",
                    "calls is_running() of another thread's loop; ours runs only while a thread waits",
                ),
                (r"TestMainByWatcher", "subprocesses are not simulated"),
            ],
        ),
        Suite(
            name="aioftp",
            version="0.28.3",
            tests="tests",
            needs=("pytest-mock", "async_timeout", "siosocks", "trustme"),
        ),
    )
}
