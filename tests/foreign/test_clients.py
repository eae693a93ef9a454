"""Third-party clients behave on a simulated host as on the kernel; `clients.py` has the programs."""

import pytest

from tests.foreign.clients import PROGRAMS, simulate

HTTP = [("connection", 0), ("connection", 0), ("connection", 2), ("ReadTimeout", 2.5), ("ConnectTimeout", 4)]
ON_THE_KERNEL = {
    "requests": HTTP,
    "httpx": HTTP,
    "paho-mqtt": [("connection", 0), ("ping", 2), ("ping", 4), ("closed", 6), ("connection", 7)],
    "websockets": [
        ("connection", 0),
        ("TimeoutError", 1.5),
        ("ConnectionClosedError", 3),
        ("TimeoutError", 5),
    ],
}


@pytest.mark.parametrize("name", PROGRAMS)
def test_connections_and_timeouts_are_those_of_the_kernel_and_repeat_exactly(name, tmp_path):
    paths = [tmp_path / "first.pcapng", tmp_path / "second.pcapng"]
    for path in paths:
        assert simulate(PROGRAMS[name], seed=3, capture=path) == ON_THE_KERNEL[name]
    assert paths[0].read_bytes() == paths[1].read_bytes()


def test_trio_is_refused_with_an_alternative():
    import trio

    with pytest.raises(NotImplementedError, match=r"does not support trio.*use asyncio"):
        simulate(lambda: trio.run(trio.sleep, 0))
