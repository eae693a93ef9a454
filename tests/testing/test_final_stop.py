"""Which errors of a service's `stop` fail a test when its network closes."""

import asyncio

import pytest

from juneau.services import VirtualService, VpcService
from juneau.testing.services import ServiceNetwork


class ClientError(Exception):
    """The class of a client library, such as `redis.ConnectionError`."""


def failing_with(error, base=VpcService, after=None):
    class Shop(base):
        tcp_ports = (7000,)

        async def handle_tcp(self, reader, writer):
            pass

        async def stop(self):
            raise error from after

    return Shop


@pytest.mark.parametrize("base", [VpcService, VirtualService])
@pytest.mark.parametrize("error", [ConnectionRefusedError(), TimeoutError(), ExceptionGroup("", [OSError()])])
def test_an_io_error_is_only_logged(base, error, caplog):
    with ServiceNetwork(failing_with(error, base)) as net:
        net.pod("blue")
    assert [record.exc_info[1] for record in caplog.records] == [error]


def test_a_librarys_class_for_an_io_error_is_only_logged(caplog):
    with ServiceNetwork(failing_with(ClientError(), after=OSError)) as net:
        net.pod("blue")
    assert "ClientError" in caplog.text


@pytest.mark.parametrize(
    ("error", "after"),
    [
        (ClientError(), KeyError),
        (NameError(), OSError),
        (ExceptionGroup("", [OSError(), KeyError()]), KeyError),
    ],
)
def test_another_error_fails_the_test(error, after):
    with pytest.raises(type(error)), ServiceNetwork(failing_with(error, after=after)) as net:
        net.pod("blue")


def test_an_io_error_before_the_end_fails_the_test():
    with ServiceNetwork(failing_with(ConnectionRefusedError())) as net:
        net.pod("blue")
        net.delete_vpc("blue")
        with pytest.raises(ConnectionRefusedError):
            net.run(asyncio.sleep(1))
