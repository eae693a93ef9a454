"""An Event for each change of state, and none for the steps in between."""

from __future__ import annotations

import asyncio
from typing import Any

from juneau.control.api.resources import NetworkInterface, NetworkInterfaceSpec, ObjectMeta, PodReference, Vpc
from juneau.control.controllers.base import ready
from juneau.control.controllers.readiness_events import ConditionEventRecorder
from juneau.testing.network import Network
from tests.control.json_api import Client, JsonApi

VPC = Vpc(metadata=ObjectMeta(name="blue", uid="7"))
INTERFACE = NetworkInterface(
    metadata=ObjectMeta(name="p.eth0", namespace="shop", uid="7"),
    spec=NetworkInterfaceSpec(pod_ref=PodReference(name="p", uid="8"), subnet="a"),
)


def written(*states: tuple[bool, str, float], of: Any = VPC) -> list[Any]:
    """Report these states of an object, each after some seconds. Return the Events."""

    async def run() -> list[Any]:
        api, last = JsonApi(), of
        events = ConditionEventRecorder(Client(api), "me")
        running = asyncio.create_task(events.run())
        for status, reason, seconds in states:
            await asyncio.sleep(seconds)
            state = last.status.with_conditions([ready(status, reason, "x" * 2000)], generation=1)
            changed = last.model_copy(update={"status": state})
            events.on_change(last, changed)
            last = changed
        await asyncio.sleep(5)
        running.cancel()
        return list(api.objects.values())

    with Network(0) as network:
        found: list[Any] = network.run(run())
    return found


def test_an_event_says_what_changed():
    (event,) = written((True, "ReconcileSucceeded", 0))
    assert (event["type"], event["reason"], len(event["note"])) == ("Normal", "ReconcileSucceeded", 1024)
    assert event["metadata"]["namespace"] == "default"
    assert event["regarding"] == {
        "apiVersion": "juneau.loutres.me/v1alpha1",
        "kind": "Vpc",
        "name": "blue",
        "uid": "7",
    }


def test_only_the_last_of_many_quick_changes_is_an_event():
    found = written((False, "NotReady", 0), (False, "MainRouteTableNotReady", 0.1), (True, "Done", 0.1))
    assert [event["reason"] for event in found] == ["Done"]


def test_a_state_that_reverts_at_once_is_no_event():
    found = written((True, "Done", 0), (False, "NotReady", 5.5), (True, "Done", 0.1), (True, "Done", 5))
    assert [event["reason"] for event in found] == ["Done"]


def test_the_event_of_an_interface_is_about_its_pod():
    (event,) = written((False, "PodNotInSubnet", 0), of=INTERFACE)
    assert (event["type"], event["metadata"]["namespace"]) == ("Warning", "shop")
    assert event["regarding"] == {
        "apiVersion": "v1",
        "kind": "Pod",
        "namespace": "shop",
        "name": "p",
        "uid": "8",
    }


def test_a_pod_has_events_only_if_it_has_waited_for_its_address():
    assert written((True, "Done", 0), of=INTERFACE) == []
    assert written((False, "AddressPending", 0), (True, "Done", 0.1), of=INTERFACE) == []
    found = written((False, "AddressPending", 0), (True, "Done", 5), of=INTERFACE)
    assert [event["reason"] for event in found] == ["AddressPending", "Done"]
