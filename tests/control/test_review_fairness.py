"""One tenant's reviews and reconciles do not delay another's."""

from __future__ import annotations

import asyncio
import json
from functools import partial
from typing import Any

import pytest

from juneau.base import time_slices
from juneau.control.api.admission import Denied, Refusal
from juneau.control.api.resources import Key, NetworkInterface, OwnerReference, Vpc
from juneau.control.webhooks.fairness import Scheduler, tenant_of_review
from juneau.control.webhooks.review import Reviewer
from tests.control.cluster import Cluster, parse
from tests.control.long_lists import NAMESPACE, having, with_list
from tests.control.stale_webhooks import Webhooks
from tests.manifests.manifest_text import pod, service, subnet, vpc
from tests.timing.counted_calls import counted_calls


def body(**request: Any) -> bytes:
    """With the order of fields of an API server."""
    rest = {
        "operation": "CREATE",
        "userInfo": {"username": "ada"},
        "object": {"metadata": {"namespace": "x"}},
    }
    review = {"apiVersion": "admission.k8s.io/v1", "request": {"uid": "7", **request, **rest}}
    return json.dumps(review, separators=(",", ":")).encode()


def test_a_review_is_charged_to_the_vpc_of_its_namespace_or_to_its_user():
    objects = having(NAMESPACE, parse(subnet("a", "blue"))[0].to_json())
    assert tenant_of_review(objects, body(namespace="shop")) == Key("Vpc", "blue")
    assert tenant_of_review(objects, body(namespace="plain")) == Key("Namespace", "plain")
    assert tenant_of_review(objects, body()) == b"ada"
    assert tenant_of_review(objects, body(name='"namespace":"shop","operation":')) == b"ada"


async def test_a_review_does_not_wait_for_those_of_another_tenant():
    informer, order = Webhooks().informer, []
    reviewer = Reviewer(informer, lambda objects, new, old, warnings: new)
    request = {"uid": "7", "object": parse(vpc("blue"))[0].to_json()}

    async def ask(tenant: str) -> None:
        await reviewer.review({"apiVersion": "v1", "request": request}, mutates=False, tenant=tenant)
        order.append(tenant)

    await asyncio.gather(*map(ask, ["ada"] * 100), ask("bob"))
    assert order.index("bob") == 0


async def test_after_a_long_step_its_tenant_pauses(monkeypatch: pytest.MonkeyPatch):
    now, pauses, loop = [0.0], [], asyncio.get_running_loop()
    scheduler = Scheduler(lambda: now[0])
    with monkeypatch.context() as patch:
        patch.setattr(loop, "call_later", lambda delay, release: (pauses.append(delay), release()))
        for seconds in (0.001, 0.03, 2):
            await scheduler.run("ada", partial(now.__setitem__, 0, now[0] + seconds))
    assert pauses == pytest.approx([0, 0.03, 0.05])


async def test_a_step_that_fails_or_is_cancelled_does_not_block_its_tenant():
    scheduler = Scheduler()
    steps = [asyncio.create_task(scheduler.run("ada", partial(int, text))) for text in ("x", "1", "2")]
    await asyncio.sleep(0)
    steps[1].cancel()
    found = await asyncio.gather(*steps, return_exceptions=True)
    assert list(map(type, found)) == [ValueError, asyncio.CancelledError, int]


async def test_a_large_object_is_refused_before_it_is_parsed():
    found = Webhooks()
    found.informer.objects.put(having(NAMESPACE).at(Key("Namespace", "shop")))
    request = {"uid": "7", "namespace": "shop", "object": with_list("Pod", "spec.containers[].env", 50_000)}
    with counted_calls() as calls:
        answer = await found._reviewer.review({"apiVersion": "v1", "request": request}, mutates=True)
    expected = "Pod shop/large: spec.containers[].env: 50000 entries, allowed 10000 (use envFrom)"
    assert answer["response"]["status"]["message"] == expected, "parsing would find no name of the container"
    assert calls.total < 1_000


async def test_other_reviews_are_answered_while_an_object_without_limits_is_parsed(
    monkeypatch: pytest.MonkeyPatch,
):
    monkeypatch.setattr(time_slices, "BUDGET_S", 0)
    reviewer, order = Reviewer(Webhooks().informer, lambda objects, new, old, warnings: new), []

    async def ask(tenant: str, volumes: int) -> None:
        found = with_list("Pod", "spec.volumes", volumes, "plain")
        request = {"uid": "7", "object": found, "oldObject": found}
        await reviewer.review({"apiVersion": "v1", "request": request}, mutates=False, tenant=tenant)
        order.append(tenant)

    await asyncio.gather(ask("ada", 1_001), ask("bob", 1))
    assert order == ["bob", "ada"]


async def test_a_refusal_reads_few_objects_again(monkeypatch: pytest.MonkeyPatch):
    informer, read = Webhooks().informer, []
    because = (*(Key("VpcPeering", f"p{number}") for number in range(500)), Key("Subnet", "a"))

    def refuse(_objects: object, new: Any, *_: object) -> None:
        raise Denied(new, [Refusal("overlaps", because=because)])

    async def refresh(key: Key) -> bool:
        read.append(key)
        return False

    monkeypatch.setattr(informer, "refresh", refresh)
    request = {"uid": "7", "object": parse(vpc("blue"))[0].to_json()}
    await Reviewer(informer, refuse).review({"apiVersion": "v1", "request": request}, mutates=False)
    assert (len(read), read[0]) == (32, Key("Subnet", "a"))


async def test_a_pod_gets_its_address_before_the_many_earlier_pods_of_another_tenant():
    cluster, order = Cluster(), []
    await cluster.start()
    await cluster.apply(vpc("ada"), subnet("ada", "ada"), vpc("bob"), subnet("bob", "bob"))

    def note(changed: Any) -> None:
        if isinstance(changed, NetworkInterface) and changed.status.address:
            order.append(changed.spec.subnet)

    cluster.store.on_change = note
    await cluster.apply(*(pod(f"p{number}", "ada") for number in range(100)), pod("last", "bob"))
    assert len(order) == 101
    assert order.index("bob") < 10
    assert await cluster.stop() is None


async def test_a_change_that_concerns_many_objects_queues_them_in_batches(monkeypatch: pytest.MonkeyPatch):
    cluster, added = Cluster(), []
    await cluster.start()
    await cluster.apply(vpc("ada"), *(service(f"s{number}", vpc="ada") for number in range(200)))
    monkeypatch.setattr(cluster.manager._queue, "add", added.append)
    found = cluster.get(Vpc, "ada")
    for _ in range(10):
        cluster.manager._on_change(found, found)
    assert {key.kind for key in added} == {"Vpc"}
    await cluster.settled()
    assert sum(key.kind == "Service" for key in added) == 200, "each once"
    assert await cluster.stop() is None


async def test_owner_references_do_not_queue_the_objects_of_others(monkeypatch: pytest.MonkeyPatch):
    cluster, added = Cluster(), []
    await cluster.start()
    monkeypatch.setattr(cluster.manager._queue, "add", added.append)
    owners = tuple(OwnerReference(api_version="v1", kind="Vpc", name=f"v{n}", uid=str(n)) for n in range(50))
    changed = parse(pod("p"))[0].with_metadata(owner_references=owners)
    cluster.manager._on_change(None, changed)
    assert added == [changed.key]
    assert await cluster.stop() is None
