"""A node's warnings become Events."""

from __future__ import annotations

import asyncio

from juneau.control.api.graph.object_index import Objects
from juneau.control.api.resources import Key, ObjectMeta, Pod, Service
from juneau.control.store.interface import AlreadyExists
from juneau.node.object_warnings import REPEAT_S, NodeEvents
from juneau.node.process.event_writer import EventWriter
from juneau.testing.network import Network


class Api:
    def __init__(self):
        self.events, self.requests = {}, 0

    async def request(self, method, path, body):
        self.requests += 1
        if self.events.setdefault(body["metadata"]["name"], body) is not body:
            raise AlreadyExists(path)


def test_a_lasting_problem_of_all_nodes_is_one_event_in_each_period():
    api, objects = Api(), Objects()
    service = Service(metadata=ObjectMeta(name="rtp", namespace="shop", uid="7"))
    objects.put(service)

    async def main():
        nodes = {NodeEvents(): EventWriter(api, objects, name) for name in ("one", "two")}
        tasks = [asyncio.create_task(writer.run()) for writer in nodes.values()]
        for _ in range(4):
            for events, writer in nodes.items():
                events.sink = writer.add
                events.warn(Key("Service", "gone", "shop"), "MapQuotaExceeded", "full")
                events.warn(service.key, "MapQuotaExceeded", "full")
            await asyncio.sleep(REPEAT_S * 0.6)
        for task in tasks:
            task.cancel()

    with Network(0) as network:
        network.run(main())
    assert (api.requests, len(api.events)) == (4, 2)
    event = next(iter(api.events.values()))
    assert (event["type"], event["reason"], event["note"]) == ("Warning", "MapQuotaExceeded", "full")
    assert (event["regarding"]["uid"], event["reportingInstance"]) == ("7", "one")


def test_each_new_message_about_a_pod_is_an_event():
    api, objects = Api(), Objects()
    pod = Pod(metadata=ObjectMeta(name="web", namespace="shop", uid="7"))
    objects.put(pod)

    async def main():
        writer = EventWriter(api, objects, "one")
        task = asyncio.create_task(writer.run())
        for message in ("port 80", "port 81", "port 80"):
            writer.add(pod.key, "IngressDenied", message)
            await asyncio.sleep(1)
        task.cancel()

    with Network(0) as network:
        network.run(main())
    assert [event["note"] for event in api.events.values()] == ["port 80", "port 81"]
