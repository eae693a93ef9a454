"""The part of a finding's script that makes the calls of a client with faults, and judges their results."""

import asyncio
import faulthandler
import os
import threading
import time
from collections.abc import Callable, Sequence
from typing import Any

from juneau.testing.fuzz.clients.driver import Caller, CallFault, Relay, Result, Timing
from juneau.testing.fuzz.replies import Pattern
from juneau.testing.fuzz.reproducers.hosting import State, await_server, finish, pause, skip
from juneau.testing.fuzz.reproducers.verdicts import is_busy_for_a_second


def show(result: Result) -> str:
    name = "calls()" if result.call < 0 else f"call {result.call} (function {result.function})"
    if result.waits_at:
        return f"{name} still waits after {result.seconds:.1f} s:\n{result.waits_at}"
    if result.value is None:
        return f"{name} raises {result.error}, after {result.seconds:.1f} s"
    return f"{name} returns {result.value[:400]}, after {result.seconds:.1f} s"


class Calls:
    """Makes a client's calls with faults, after it has learned what they return without."""

    def __init__(self, make: Callable[[str, int], Any], rest_s: float, hang_s: float) -> None:
        """Wait for the server, and make the calls without faults to learn their results.

        `make(host, port)` creates a client, and returns the functions to call. `rest_s` is the idle time
        before each function is called a last time. After `hang_s` seconds, a call counts as hanging.
        """
        self._make = make
        self._rest_s = rest_s
        self._hang_s = hang_s
        self._patterns: dict[int, Pattern] = {}
        self._waits_since = 0.0
        await_server()
        self._learn()

    def _learn(self) -> None:
        for result in self._run([], 0):
            if result.value is None:
                finish(2, f"No verdict: without faults, {show(result)}")
            if result.call >= 0:
                value = result.value.encode()
                self._patterns.setdefault(result.function, Pattern(value)).learn(value)

    def is_plain(self, result: Result) -> bool:
        if result.value is None:
            return False
        return result.call < 0 or self._patterns[result.function].matches(result.value.encode())

    def with_faults(self, faults: Sequence[CallFault], *, skips_waiting: bool = False) -> list[Result]:
        """Make the calls with these faults, and return their results.

        With `skips_waiting`, advance the clocks once a call has waited for 4 s, so that its timeouts expire.
        """
        is_over = threading.Event()
        self._waits_since = time.perf_counter()
        skipping = threading.Thread(target=self._skip_waiting, args=[is_over], daemon=True)
        skipping.start()
        if not skips_waiting:
            is_over.set()
        results = self._run(faults, self._rest_s)
        is_over.set()
        skipping.join()
        if not any(result.waits_at for result in results):
            self._learn()  # results may depend on the time
        return results

    def _skip_waiting(self, is_over: threading.Event) -> None:
        while not is_over.wait(0.1):
            if time.perf_counter() - self._waits_since > 4:
                State.skipped_s += self._hang_s / 30

    def _run(self, faults: Sequence[CallFault], rest_s: float) -> list[Result]:
        def on_result(result: Result) -> None:
            results.append(result)
            self._waits_since = time.perf_counter()
            print(f"  {show(result)}", flush=True)

        async def sleep(seconds: float) -> None:
            if seconds == rest_s > 0:
                await asyncio.sleep(0.5)
                await asyncio.to_thread(skip, seconds)
            else:
                await asyncio.to_thread(pause, seconds)

        async def run() -> None:
            relay = Relay(State.address, Timing(0.02, rest_s, self._hang_s if faults else 30, sleep))
            await relay.start("127.0.0.1")
            await Caller(relay, on_result).run(self._make, faults)
            relay.stop()

        results: list[Result] = []
        print(f"With {list(faults) or 'no faults'}:", flush=True)
        asyncio.new_event_loop().run_until_complete(run())  # `asyncio.run` would wait for a call that hangs
        return results


def first_wrong(results: list[Result], is_wrong: Callable[[Result], object]) -> str:
    return next((show(result) for result in results if is_wrong(result)), "")


def call_ends_process(calls: Calls, faults: Sequence[CallFault]) -> str:
    """Make the calls under `supervise`, which gives the verdict if the process ends at once."""
    pipe = int(os.environ["SUPERVISOR"])
    os.write(pipe, b"(")
    try:
        calls.with_faults(faults, skips_waiting=True)
    except SystemExit as error:
        return f"the client raises {error!r}"
    finally:
        os.write(pipe, b")")
    return "the server ends" if State.has_ended else ""


def call_spins(calls: Calls, faults: Sequence[CallFault]) -> str:
    thread = threading.Thread(target=calls.with_faults, args=[faults], daemon=True)
    thread.start()
    busy_s = 0
    while thread.is_alive() and busy_s < 4:
        busy_s = busy_s + 1 if is_busy_for_a_second() else 0
    if busy_s < 4:
        return ""
    faulthandler.dump_traceback()
    return "a call is busy for 4 s without a break"
