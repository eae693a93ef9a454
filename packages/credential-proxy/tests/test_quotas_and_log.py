"""The limits of each VPC, and the log of calls."""

import asyncio
import logging
import time
from collections import Counter
from contextlib import suppress

import pytest

from juneau_credential_proxy import upstream
from juneau_credential_proxy.pod_tls import HostContexts
from juneau_credential_proxy.quotas import VpcQuota
from juneau_credential_proxy.rules_file import Limits
from rig import HOST, OK, Client, call, client_context, request, rule

BANK_RULE = rule(namespace="bank", key_file="bank-key")


async def slow(reader, writer):
    await asyncio.sleep(30)
    writer.write(OK)


async def statuses_at_once(count):
    answers = await asyncio.gather(*(call(request()) for _ in range(count)))
    return Counter(answer.status for answer in answers)


def test_the_line_of_a_call(world):
    world.server.answer = slow
    world.call('/shop/"x?token=of-the-pod', method="POST")
    [line] = world.lines()
    assert 30_000 <= line.pop("ms") < 31_000
    assert line.pop("time").endswith("Z")
    assert line == {
        "vpc": "shop",
        "namespace": "shop",
        "pod": "worker",
        "service_account": "agent",
        "host": HOST,
        "method": "POST",
        "path": '/shop/"x',
        "status": 200,
        "key_file": "shop-key",
    }


def test_open_calls_are_limited_for_each_pod_and_each_vpc(world):
    world.set_rules(rule(), BANK_RULE, "[limits]\nopen_calls = 5\nopen_calls_per_pod = 3\n")
    world.server.answer = slow
    second = world.net.pod("shop", namespace="shop", service_account="agent")

    async def one_pod_after_the_other():
        tasks = []
        for pod in (world.shop, second, world.bank):
            tasks.append(pod.create_task(statuses_at_once(4)))
            await asyncio.sleep(1)
        return await asyncio.gather(*tasks)

    expected = [{200: 3, 429: 1}, {200: 2, 429: 2}, {200: 3, 429: 1}]
    assert world.run(one_pod_after_the_other()) == expected
    assert world.run(one_pod_after_the_other()) == expected  # each call has been given back


def test_calls_above_the_rate_are_refused_and_summarised_and_another_vpc_is_served(world):
    world.set_rules(rule(), BANK_RULE, "[limits]\ncalls_per_second = 1\nburst = 10\n")
    assert world.run(statuses_at_once(20)) == {200: 10, 429: 10}
    assert world.run(statuses_at_once(10), on=world.bank) == {200: 10}

    world.wait(15)
    of_shop = [line for line in world.lines() if line["vpc"] == "shop"]
    assert [line.get("status") for line in of_shop] == [200] * 10 + [None]
    assert (of_shop[-1]["refused_above_rate"], of_shop[-1]["top_pods"]) == (10, {"shop/worker": 10})
    assert world.call().status == 200


def test_a_client_that_retries_at_once_is_slowed_down(world):
    async def retry_for_ten_seconds():
        answers = []
        async with Client() as client:
            end = time.monotonic() + 10
            while time.monotonic() < end:
                answers.append(await client.call(request("/bank/refused")))
        return answers

    world.set_rules(rule(), "[limits]\ncalls_per_second = 1\nburst = 1\n")
    answers = world.run(retry_for_ten_seconds())
    assert len(answers) <= 21
    assert answers[1].headers["retry-after"] == "1"


def test_handshakes_above_their_rate_wait(world):
    async def connect():
        async with Client():
            return time.monotonic()

    async def seconds_for_twelve():
        began = time.monotonic()
        return max(await asyncio.gather(*(connect() for _ in range(12)))) - began

    # Handshakes have twice the rate and the burst of calls: two pass at once, and ten take five seconds.
    world.set_rules(rule(), "[limits]\ncalls_per_second = 1\nburst = 1\n")
    assert 4.5 <= world.run(seconds_for_twelve()) <= 6


def test_a_vpc_with_the_longest_lines_stays_within_its_share_of_the_log_and_loses_none(world):
    class Meter(logging.Handler):
        def emit(self, record):
            bytes_by_second[int(time.monotonic())] += len(record.getMessage())

    async def calls_for_a_minute():
        forwarded = 0
        async with Client() as client:
            end = time.monotonic() + 60
            while time.monotonic() < end:
                forwarded += (await client.call(request("/shop/" + '"' * 300))).status == 200
        return forwarded

    world.set_rules(rule(), "[limits]\ncalls_per_second = 4\nburst = 20\nopen_calls = 5\n")
    pod = world.net.pod("shop", name="p" * 253, namespace="shop", service_account="agent")
    bytes_by_second = Counter()
    logger = logging.getLogger("credential_proxy.calls")
    logger.addHandler(meter := Meter())
    try:
        forwarded = world.run(calls_for_a_minute(), on=pod)
        world.wait(30)
    finally:
        logger.removeHandler(meter)

    # 4 calls of 500 bytes a second. Within one second, the bucket can also spend what it has saved before.
    assert max(bytes_by_second.values()) <= 2 * 2000
    assert bytes_by_second.total() <= 2000 * 76
    assert forwarded == len([line for line in world.lines() if line.get("status") == 200]) > 100


def test_waiting_lines_are_written_when_the_vpc_ends(world):
    world.set_rules(rule(), "[limits]\ncalls_per_second = 1\nburst = 10\n")
    world.run(statuses_at_once(10))
    assert len(world.lines()) < 10
    world.net.delete_vpc("shop")
    world.run(asyncio.sleep(3), on=world.bank)
    assert len(world.lines()) == 10


def test_a_connection_that_never_finishes_its_header_is_closed(world):
    async def trickle():
        async with Client() as client:
            began = time.monotonic()
            while not client.reader.at_eof():
                client.writer.write(b"G")
                await asyncio.sleep(1)
            return time.monotonic() - began

    assert 75 <= world.run(trickle()) <= 77


def test_a_vpc_with_many_idle_connections_keeps_few_upstream_ones(world):
    async def open_upstream_connections():
        clients = [await Client().__aenter__() for _ in range(6)]
        for client in clients:
            await client.call(request())
        await asyncio.sleep(1)
        return world.server.open_connections

    world.set_rules(rule(), "[limits]\nopen_calls = 5\n")
    assert world.run(open_upstream_connections()) == 0


def test_vpcs_take_turns_however_many_connections_they_have():
    async def work(quota, name):
        while len(done) < 200:
            await quota.wait_for_turn()
            done.append(name)

    async def compete():
        busy, modest = VpcQuota(Limits), VpcQuota(Limits)
        await asyncio.gather(*(work(busy, "busy") for _ in range(50)), work(modest, "modest"))

    done = []
    asyncio.run(compete())
    assert done[:200].count("modest") >= 100


@pytest.mark.parametrize(
    ("owner", "name"), [(HostContexts, "get"), (upstream, "connect")], ids=["with Pods", "with the server"]
)
def test_other_vpcs_can_run_between_the_handshakes_of_one_vpc(world, monkeypatch, owner, name):
    def begin_handshake(*arguments):
        # The list is cleared in the event loop's next iteration, in which each other VPC has its turn.
        in_this_iteration.append(1)
        counts.append(len(in_this_iteration))
        asyncio.get_running_loop().call_soon(in_this_iteration.clear)
        return original(*arguments)

    async def client():
        reader, writer = await asyncio.open_connection(HOST, 443)
        await asyncio.sleep(1)
        await writer.start_tls(client_context(), server_hostname=HOST)
        await asyncio.sleep(1)
        writer.write(request())
        await reader.readuntil(b"ok")
        writer.transport.abort()

    async def twenty_at_once():
        await asyncio.gather(*(client() for _ in range(20)))

    in_this_iteration = []
    counts = []
    original = getattr(owner, name)
    monkeypatch.setattr(owner, name, begin_handshake)
    world.run(twenty_at_once())
    assert counts == [1] * 20


def test_a_connection_that_sends_nothing_is_closed_without_a_log_line(world):
    async def seconds_until_closed():
        reader, writer = await asyncio.open_connection(HOST, 443)
        began = time.monotonic()
        assert await reader.read() == b""
        writer.close()
        return time.monotonic() - began

    async def probe():
        _, writer = await asyncio.open_connection(HOST, 443)
        writer.close()

    world.run(probe())
    assert 29 <= world.run(seconds_until_closed()) <= 31
    assert world.lines() == []


@pytest.mark.parametrize("size", [1, 200_000])
def test_a_pod_that_sends_no_tls_and_closes_while_it_waits_causes_no_error(world, size):
    async def send_and_close():
        reader, writer = await asyncio.open_connection(HOST, 443)
        writer.write(bytes(size))
        writer.write_eof()
        with suppress(ConnectionResetError):
            assert await reader.read() == b""
        writer.close()

    async def four_at_once():
        await asyncio.gather(*(send_and_close() for _ in range(4)))

    world.set_rules(rule(), "[limits]\ncalls_per_second = 1\nburst = 1\n")  # two of them must wait
    world.run(four_at_once())
    world.wait(2)
    assert world.call().status == 200
    assert [each for each in world.caplog.records if each.levelno >= logging.ERROR] == []
