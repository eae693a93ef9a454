"""The kit ends the connections of a deleted Pod, as a node does."""

import asyncio

import pytest

from juneau.services import VpcService
from juneau.testing.services import ServiceNetwork


@pytest.mark.parametrize("is_within_run", [False, True])
def test_only_the_handlers_of_the_deleted_pod_get_an_error_at_once(is_within_run):
    ends = []

    class Sessions(VpcService):
        tcp_ports = (7000,)

        async def handle_tcp(self, reader, writer):
            name = writer.get_extra_info("pod").name
            writer.write(b"hello\n")
            try:
                await reader.read()
            except OSError as error:
                ends.append((name, type(error)))

    async def connect():
        reader, writer = await asyncio.open_connection("sessions.juneau", 7000)
        await reader.readline()
        return writer

    async def wait():
        if is_within_run:
            net.delete_pod(pods[0])
        await asyncio.sleep(0.001)

    with ServiceNetwork(Sessions) as net:
        # The Pod of the other VPC has the address of the deleted one.
        pods = [net.pod("blue", name="ann"), net.pod("blue", name="bob"), net.pod("green", name="eve")]
        writers = [net.run(connect(), on=pod) for pod in pods]
        if not is_within_run:
            net.delete_pod(pods[0])
        net.run(wait())
        assert ends == [("ann", ConnectionAbortedError)]
        assert not writers[1].is_closing()
