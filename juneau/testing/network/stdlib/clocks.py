"""Virtual time for `time` and `datetime`."""

from __future__ import annotations

import datetime
import sys
import time
from collections.abc import Callable
from typing import Any, Final

from juneau.netstack.types import SECOND, Micros
from juneau.sockets.file_socket import seconds
from juneau.testing.network.hosts.shared_simulation_state import Simulation
from juneau.testing.network.scheduler.loop import running_boot


def _clock_ids(*names: str, coarse: int) -> frozenset[int]:
    """Return the ids of the clocks `time.CLOCK_<name>` that this system has, for `names` such as "REALTIME".

    On Linux, `coarse` is included too. It is the id of the `_COARSE` variant, for which Python has no name.
    """
    ids = {getattr(time, f"CLOCK_{name}") for name in names if hasattr(time, f"CLOCK_{name}")}
    if sys.platform == "linux":
        ids.add(coarse)
    return frozenset(ids)


_WALL: Final = _clock_ids("REALTIME", "TAI", coarse=5)
_MONOTONIC: Final = _clock_ids("MONOTONIC", "MONOTONIC_RAW", "BOOTTIME", "UPTIME_RAW", coarse=6)

INSTEAD_OF_PATCHES: Final = "use Network(date=…), ClockStep, or a sleep in virtual time"

_real_sleep: Final = time.sleep
_real_clock_ns: Final = time.clock_gettime_ns
_real_localtime: Final = time.localtime


def _elapsed(simulation: Simulation) -> Micros:
    simulation.threads.spin(in_callbacks=False)
    return simulation.clock.now


def _since_1970(simulation: Simulation) -> Micros:
    boot = running_boot()
    offset = 0 if boot is None else int(boot.host.clock_offset)
    return _elapsed(simulation) + simulation.epoch + offset


def _wall(simulation: Simulation) -> float:
    return _since_1970(simulation) / SECOND


def virtual_date(simulation: Simulation) -> datetime.datetime:
    """Return the wall clock of the running host."""
    return _now(simulation, datetime.datetime, datetime.UTC)


def _clock_ns(simulation: Simulation, clock: int) -> int:
    """Return the nanoseconds of the clock with this id. Clocks of CPU time stay real."""
    if clock in _WALL:
        return _since_1970(simulation) * 1000
    return _elapsed(simulation) * 1000 if clock in _MONOTONIC else _real_clock_ns(clock)


def _sleep(simulation: Simulation, duration: float) -> None:
    """Sleep in virtual time. In the event loop's own thread, this delays all callbacks, as usual."""
    duration = seconds(duration)
    if duration < 0:
        raise ValueError("sleep length must be non-negative")
    if duration == 0 and not simulation.threads.is_simulated_thread() and simulation.loop.is_running():
        _real_sleep(0)  # lets threads outside the network run
    else:
        simulation.threads.block(lambda: False, duration, "time.sleep")


def _of_seconds(real: Callable[[float], Any]) -> Callable[..., Any]:
    """Wrap a function of `time` whose one argument, the seconds since 1970, defaults to virtual time."""
    return lambda simulation, when=None: real(_wall(simulation) if when is None else when)


def _of_tuple(real: Callable[..., str], arguments: int) -> Callable[..., str]:
    """Return the simulated form of `asctime` or `strftime`, whose last argument, a struct_time, then defaults
    to the virtual time.

    `arguments` is the number of arguments of `real`, including that last one.
    """
    return lambda simulation, *args: (
        real(*args) if len(args) >= arguments else real(*args, _real_localtime(_wall(simulation)))
    )


TIME: Final[dict[str, Callable[..., Any]]] = {
    "time": _wall,
    "time_ns": lambda simulation: _since_1970(simulation) * 1000,
    **dict.fromkeys(("monotonic", "perf_counter"), lambda simulation: _elapsed(simulation) / SECOND),
    **dict.fromkeys(("monotonic_ns", "perf_counter_ns"), lambda simulation: _elapsed(simulation) * 1000),
    "clock_gettime": lambda simulation, clock: _clock_ns(simulation, clock) / 10**9,
    "clock_gettime_ns": _clock_ns,
    "sleep": _sleep,
    **{name: _of_seconds(getattr(time, name)) for name in ("gmtime", "localtime", "ctime")},
    "asctime": _of_tuple(time.asctime, 1),
    "strftime": _of_tuple(time.strftime, 2),
}
"""The simulated functions of `time`."""


def _now(
    simulation: Simulation, cls: type[datetime.datetime], tz: datetime.tzinfo | None = None
) -> datetime.datetime:
    return cls.fromtimestamp(_wall(simulation), tz)


def _utcnow(simulation: Simulation, cls: type[datetime.datetime]) -> datetime.datetime:
    return _now(simulation, cls, datetime.UTC).replace(tzinfo=None)


def _today(simulation: Simulation, cls: type[datetime.date]) -> datetime.date:
    return cls.fromtimestamp(_wall(simulation))


DATETIME: Final[dict[tuple[type, str], Callable[..., Any]]] = {
    (datetime.datetime, "now"): _now,
    (datetime.datetime, "utcnow"): _utcnow,
    (datetime.date, "today"): _today,  # since Python 3.15, it does not call `time.time`
}
"""The simulated class methods of `datetime`, by class and name."""
