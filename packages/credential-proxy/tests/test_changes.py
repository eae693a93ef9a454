"""Changes of the Secret, invalid Secrets, expiring certificates, and the drain."""

import asyncio
import time
from datetime import timedelta

import pytest
from prometheus_client import REGISTRY

from rig import BANK_KEY, CHUNKED, HOST, NOW, OK, OPERATORS_CA, Client, chunk, request, rule, rules_file


async def ticks(reader, writer):
    writer.write(CHUNKED)
    for _ in range(10):
        await asyncio.sleep(1)
        writer.write(chunk(b"tick\n"))
        await writer.drain()
    writer.write(chunk(b""))


def stream_during(world, change):
    """Call `change` after the second of ten events. Return how many arrive, and how the stream ends."""

    async def stream():
        events = 0
        async with Client() as client:
            client.writer.write(request())
            try:
                while (line := await client.reader.readline()) not in (b"0\r\n", b""):
                    events += line == b"tick\n"
                    if line == b"tick\n" and events == 2:
                        change()
            except ConnectionResetError:
                return events, "reset"
        return events, "complete"

    world.server.answer = ticks
    return world.run(stream())


def test_a_changed_key_applies_also_to_an_open_connection(world):
    async def two_calls():
        async with Client() as client:
            await client.call(request())
            world.net.secrets["shop-key"] = BANK_KEY
            await asyncio.sleep(2)
            await client.call(request())

    world.run(two_calls())
    assert world.server.headers("Authorization") == [b"Bearer " + BANK_KEY]


@pytest.mark.parametrize(
    "changed",
    [
        {"rules.toml": rules_file()},
        {"rules.toml": rules_file(rule(allow=["GET /shop/other"]))},
        {"rules.toml": rules_file(rule(key_file="bank-key"))},
        {"rules.toml": rules_file(rule(vpc_storage_key="another"))},
        {"rules.toml": rules_file(rule(key_file=None, no_key=True))},
        {"rules.toml": b"[[rule"},
        {"shop-key": b""},
    ],
    ids=["removed", "narrowed", "other key file", "other Vpc", "no key", "invalid file", "withdrawn key"],
)
def test_a_stream_ends_when_its_rule_no_longer_allows_it(world, changed):
    events, end = stream_during(world, lambda: world.net.secrets.update(changed))
    assert end == "reset"
    assert events <= 4  # within two seconds
    world.wait(2)
    assert world.server.open_connections == 0
    [line] = world.lines()
    assert line["error"].startswith("the call was ended: ")


def test_a_stream_ends_when_its_pod_loses_its_identity(world):
    assert stream_during(world, lambda: world.net.identities.update({world.shop: None})) == (2, "reset")


@pytest.mark.parametrize(
    "changed",
    [{"shop-key": b"a-rotated-key"}, {"rules.toml": rules_file(rule(unknown=1), rule(allow=["GET /**"]))}],
    ids=["rotated key", "other rules"],
)
def test_a_stream_survives_other_changes(world, changed):
    assert stream_during(world, lambda: world.net.secrets.update(changed)) == (10, "complete")


@pytest.mark.parametrize(
    ("content", "cause"),
    [(None, "rules.toml is missing or unreadable"), (b"[[rule", "not valid TOML"), (b"\xff", "UTF-8")],
)
def test_without_a_usable_file_all_calls_are_refused_until_it_is_back(world, content, cause):
    del world.net.secrets["rules.toml"]
    if content is not None:
        world.net.secrets["rules.toml"] = content
    world.wait(2)
    answer = world.call()
    assert (answer.status, answer.text) == (
        503,
        "credential-proxy: the operator's rules.toml is missing or invalid\n",
    )
    assert cause in world.not_ready()

    world.set_rules(rule())
    assert (world.call().status, world.not_ready()) == (200, "")


def test_an_unreadable_file_counts_as_missing(world):
    class Unreadable(dict):
        def __getitem__(self, name):
            if name == "rules.toml":
                raise PermissionError(name)
            return super().__getitem__(name)

    world.net.secrets = Unreadable(world.net.secrets)
    world.wait(2)
    assert world.call().status == 503


def test_old_rules_are_never_combined_with_new_keys(world):
    """The kubelet replaces all files between two reads: the file `shop-key` now belongs to the bank."""

    class ReplacedWhileRead(dict):
        reads = 0

        def __getitem__(self, name):
            content = super().__getitem__(name)
            if name == "rules.toml":
                self.reads += 1
                if self.reads == 2:  # the first read has only noticed the change
                    self.update({"rules.toml": rules_file(rule(namespace="bank")), "shop-key": BANK_KEY})
            return content

    world.net.secrets = ReplacedWhileRead(
        world.net.secrets | {"rules.toml": rules_file(rule(), "# changed\n")}
    )
    statuses = set()
    for _ in range(15):
        statuses.add(world.call().status)
        world.wait(0.2)
    assert statuses == {200, 403}
    assert [head for head in world.server.heads if BANK_KEY in head] == []


def test_an_invalid_rule_grants_nothing_and_leaves_the_others(world):
    world.set_rules(rule(namespace="bank", key_file="bank-key"), rule(vpc_storagekey="x"))
    assert world.call(on=world.bank).status == 200
    answer = world.call()
    assert answer.status == 403
    assert "one of its rules is invalid" in answer.text

    problem = f"rule 2 (shop/agent to {HOST}) grants nothing: vpc_storagekey: unknown field"
    assert problem in world.not_ready()
    assert len([each for each in world.caplog.messages if each.startswith(problem)]) == 1


def test_the_operator_learns_of_an_expiry_in_time_and_renews_without_a_restart(world):
    def set_certificate(days):
        world.net.secrets[f"{HOST}.pem"] = OPERATORS_CA.issue(HOST, NOW + timedelta(days=days))
        world.caplog.clear()
        world.wait(3)
        return [
            each for each in world.caplog.messages if each.startswith(f"the certificate of {HOST} expires on")
        ]

    async def served_expiry():
        async with Client() as client:
            return client.writer.get_extra_info("peercert")["notAfter"]

    assert (len(set_certificate(days=29)), world.not_ready()) == (1, "")
    expiry = REGISTRY.get_sample_value("credential_proxy_certificate_expiry_timestamp_seconds")
    assert expiry == int((NOW + timedelta(days=29)).timestamp())

    set_certificate(days=13)
    assert f"the certificate of {HOST} expires on" in world.not_ready()
    assert world.call().status == 200
    before = world.run(served_expiry())

    assert (set_certificate(days=31), world.not_ready()) == ([], "")
    assert world.run(served_expiry()) != before


def test_in_a_drain_streams_finish_and_connections_close(world):
    async def idle_and_busy():
        async with Client() as idle, Client() as busy:
            await idle.call(request())
            began = time.monotonic()
            world.net.node.begin_drain()
            answer = await busy.call(request())
            await idle.reader.read()
            return answer.headers["connection"], time.monotonic() - began < 6

    world.server.answer = OK
    assert world.run(idle_and_busy()) == ("close", True)
    assert stream_during(world, lambda: None) == (10, "complete")
