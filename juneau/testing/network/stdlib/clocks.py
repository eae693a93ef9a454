"""Virtual time for `time` and `datetime`."""

from __future__ import annotations

import datetime
import time
from collections.abc import Callable
from typing import Any, Final

from juneau.netstack.types import SECOND, Micros
from juneau.testing.network.hosts.capture import EPOCH
from juneau.testing.network.hosts.shared_simulation_state import Simulation
from juneau.testing.network.stdlib.sockets import seconds

_CLOCK_REALTIME_COARSE: Final = 5
_CLOCK_MONOTONIC_COARSE: Final = 6
_ZERO: Final[dict[int, Micros]] = {
    **dict.fromkeys((time.CLOCK_REALTIME, _CLOCK_REALTIME_COARSE, time.CLOCK_TAI), EPOCH),
    **dict.fromkeys(
        (time.CLOCK_MONOTONIC, _CLOCK_MONOTONIC_COARSE, time.CLOCK_MONOTONIC_RAW, time.CLOCK_BOOTTIME), 0
    ),
}
"""The value of each clock at virtual time 0. Clocks of CPU time stay real."""

_real_sleep: Final = time.sleep
_real_clock_ns: Final = time.clock_gettime_ns
_real_localtime: Final = time.localtime


def _read(simulation: Simulation, zero: Micros) -> Micros:
    simulation.threads.spin(in_callbacks=False)
    return zero + simulation.clock.now


def _wall(simulation: Simulation) -> float:
    return _read(simulation, EPOCH) / SECOND


def _clock_ns(simulation: Simulation, clock: int) -> int:
    return _read(simulation, _ZERO[clock]) * 1000 if clock in _ZERO else _real_clock_ns(clock)


def _sleep(simulation: Simulation, duration: float) -> None:
    """In the event loop's own thread, this delays all callbacks, as usual."""
    if (duration := seconds(duration)) < 0:
        raise ValueError("sleep length must be non-negative")
    if duration == 0 and not simulation.threads.is_simulated_thread() and simulation.loop.is_running():
        _real_sleep(0)  # lets threads outside the network run
    else:
        simulation.threads.block(lambda: False, duration, "time.sleep")


def _of_seconds(real: Callable[[float], Any]) -> Callable[..., Any]:
    return lambda simulation, when=None: real(_wall(simulation) if when is None else when)


def _of_tuple(real: Callable[..., str], arguments: int) -> Callable[..., str]:
    """Wrap `real`, which takes `arguments` arguments. The last, a struct_time, defaults to virtual time."""
    return lambda simulation, *args: (
        real(*args) if len(args) >= arguments else real(*args, _real_localtime(_wall(simulation)))
    )


TIME: Final[dict[str, Callable[..., Any]]] = {
    "time": _wall,
    "time_ns": lambda simulation: _read(simulation, EPOCH) * 1000,
    **dict.fromkeys(("monotonic", "perf_counter"), lambda simulation: _read(simulation, 0) / SECOND),
    **dict.fromkeys(("monotonic_ns", "perf_counter_ns"), lambda simulation: _read(simulation, 0) * 1000),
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
