"""Pods and Subnets while a package's verdicts are late or missing. The tests play its describer."""

import asyncio
import base64
import json
from contextlib import asynccontextmanager

import pytest

from juneau.control.api.admission import Admission
from juneau.control.api.cluster_settings import SERVICES_CONFIGURED, Installation
from juneau.control.api.resources import Subnet, Vpc
from juneau.control.controllers.bootstrap import CONTROLLERS, bootstrap
from juneau.control.controllers.manager import Manager
from juneau.control.store.embedded import EmbeddedStore
from juneau.control.webhooks.review import Reviewer
from juneau.describers import verdicts as cache
from juneau.model import settings_questions
from juneau.model.addressing import InstalledService
from juneau.model.settings_questions import NoVerdict, Verdict
from juneau.model.virtual_service_settings import read
from tests.timing.waiting import until

# Each Vpc has its name as a setting. For "implied", a validator enables the service.
SETTINGS = {"valid": {"enabled": True}, "invalid": {"enabled": True}, "implied": {}}


class Replica:
    """The state of one process, at first without verdicts."""

    def __init__(self, outage=""):
        self.verdicts = cache.Verdicts()
        self.verdicts.outage = outage
        self.model = self.verdicts.settings_class("shop", Verdict(enabled=False))
        shop = InstalledService("shop", pod_env={"SHOP": "at {address}"}, settings=self.model)
        self.installation = Installation([InstalledService("dns", 2), shop])

    async def answer(self):
        while True:
            line, question = await self.verdicts.take()
            if b"invalid" in line:
                self.verdicts.answer(question, Verdict(problems=[("plan", "unknown plan")]))
            else:
                self.verdicts.answer(question, Verdict(enabled=b"plan" in line))

    @asynccontextmanager
    async def leading(self, store):
        manager = Manager(store, CONTROLLERS, self.installation)
        async with running(manager.run()):
            await manager.settled(store.latest)
            yield manager

    async def review(self, manager, new, old=None, timeout_s=60):
        reviewer = Reviewer(manager.informer, Admission(self.installation))
        request = {"uid": "1", "object": new, "oldObject": old}
        answer = await reviewer.review(
            {"apiVersion": "v1", "request": request}, mutates=True, timeout_s=timeout_s
        )
        return answer["response"]

    async def gives_variable(self, manager, subnet):
        metadata = {"name": "a", "namespace": "default", "annotations": {"juneau.loutres.me/subnet": subnet}}
        pod = {
            "apiVersion": "v1",
            "kind": "Pod",
            "metadata": metadata,
            "spec": {"containers": [{"name": "a"}]},
        }
        response = await self.review(manager, pod)
        assert response["allowed"], response
        return b"SHOP" in base64.b64decode(response["patch"])


@asynccontextmanager
async def running(coroutine):
    task = asyncio.create_task(coroutine)
    try:
        yield
    finally:
        task.cancel()
        await asyncio.wait([task])


@pytest.fixture
async def store(monkeypatch):
    monkeypatch.setattr(settings_questions, "_FIRST_ANSWER_S", 0)
    store = EmbeddedStore()
    await bootstrap(store, Replica().installation)
    for name, settings in SETTINGS.items():
        services = {"shop": {"plan": name, **settings}}
        for kind, spec in (
            (Vpc, {"virtualServices": services}),
            (Subnet, {"vpc": name, "cidr": "10.80.0.0/24"}),
        ):
            await store.create(kind.model_validate({"metadata": {"name": name}, "spec": spec}))
    return store


@pytest.fixture
async def checked(store):
    """The store after a leader whose package has worked."""
    first = Replica()
    async with running(first.answer()), first.leading(store) as manager:
        await until(lambda: with_address(store) == ["valid", "implied"] and reasons(store)[1])
        await manager.settled(store.latest)
    assert reasons(store) == [None, "InvalidSettings", None]
    return store


def statuses(store):
    return {name: store.objects.get(Subnet, name).status for name in SETTINGS}


def with_address(store):
    return [name for name, status in statuses(store).items() if "shop" in [s.name for s in status.services]]


def reasons(store):
    conditions = (status.condition(SERVICES_CONFIGURED) for status in statuses(store).values())
    return [each and each.reason for each in conditions]


async def test_a_new_leader_writes_no_subnet_while_verdicts_are_late(checked):
    before = checked.latest(Subnet)
    async with Replica().leading(checked):
        assert checked.latest(Subnet) == before


async def test_subnets_keep_their_addresses_through_an_outage(checked):
    leader = Replica("it has crashed")
    async with leader.leading(checked):
        await until(lambda: reasons(checked) == ["SettingsUnchecked"] * 3)
        assert {"valid", "implied"} <= set(with_address(checked))
        assert "it has crashed" in statuses(checked)["valid"].condition(SERVICES_CONFIGURED).message

        async with running(leader.answer()):
            await until(lambda: reasons(checked) == [None, "InvalidSettings", None])
        assert with_address(checked) == ["valid", "implied"]


async def test_a_webhook_without_verdicts_refuses_only_changes_of_settings(checked):
    webhook = Replica("it has crashed")
    async with Replica().leading(checked) as manager:
        assert [await webhook.gives_variable(manager, name) for name in SETTINGS] == [True, False, True]

        old = checked.objects.get(Vpc, "valid").to_json()
        new = json.loads(json.dumps(old))
        new["metadata"]["labels"] = {"team": "red"}
        assert (await webhook.review(manager, new, old))["allowed"]

        new["spec"]["virtualServices"]["shop"]["plan"] = "large"
        refusal = await webhook.review(manager, new, old, timeout_s=0.01)
        assert "shop: the service cannot check these settings: it has crashed" in refusal["status"]["message"]

        async with running(webhook.answer()):
            assert (await webhook.review(manager, new, old))["allowed"]


async def test_no_pod_is_refused_if_only_the_controller_lacks_verdicts(store, monkeypatch):
    webhook = Replica()
    async with Replica("it has crashed").leading(store) as manager, running(webhook.answer()):
        await until(lambda: all(status.is_true("Ready") for status in statuses(store).values()))
        monkeypatch.setattr(settings_questions, "_FIRST_ANSWER_S", 60)

        # The controller cannot know that "implied" needs an address.
        assert [await webhook.gives_variable(manager, name) for name in SETTINGS] == [True, False, False]


async def test_settings_that_crash_the_describer_back_off_and_come_last(monkeypatch):
    replica = Replica()

    def use(plan):
        with pytest.raises(NoVerdict):
            read(replica.model, {"plan": plan})

    use("fatal")
    _, fatal = await replica.verdicts.take()
    for _ in range(10):
        replica.verdicts.fail(fatal, "it has crashed")
    use("fatal")
    assert not fatal.is_open

    fatal.ask_again_at = 0
    use("fatal")
    use("new")
    assert b"new" in (await replica.verdicts.take())[0]

    # The queue still has one question.
    monkeypatch.setattr(cache, "_MOST_QUEUED_BYTES", 1)
    with settings_questions.collect_questions() as questions:
        use("one too many")
    assert not questions[0].is_open
