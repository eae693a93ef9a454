"""A daemon vouches for its node only while the container runtime calls our plugin."""

import asyncio
import json
from types import SimpleNamespace

import pytest

from juneau.control.api.graph.object_index import Objects
from juneau.control.api.resources import Node, ObjectMeta
from juneau.node.cni import startup_taint
from juneau.node.cni.settings import CniSettings
from tests.timing.waiting import until


@pytest.mark.parametrize(
    ("files", "proof"),
    [
        (["00-juneau", "10-bridge"], "uid/"),
        (["00-juneau"], "uid/"),  # the cluster's CNI agent restarts
        (["00-another", "00-juneau"], None),
        (["10-bridge"], None),
    ],
)
async def test_the_proof_is_withdrawn_unless_our_configuration_is_first(tmp_path, monkeypatch, files, proof):
    monkeypatch.setattr(startup_taint, "_POLL_S", 0.001)
    for name in files:
        (tmp_path / f"{name}.conflist").write_text(json.dumps({"plugins": [{"type": "bridge"}]}))
    objects = Objects()
    objects.put(
        Node(metadata=ObjectMeta(name="n", uid="uid", annotations={"juneau.loutres.me/proof": "old"}))
    )
    bodies = []

    async def request(method, path, body=None, **_):
        bodies.append(body)
        return {"spec": {}}

    settings = CniSettings(tmp_path, tmp_path)
    task = asyncio.create_task(
        startup_taint.admit_pods(SimpleNamespace(request=request), "n", settings, objects)
    )
    await until(lambda: bodies)
    task.cancel()
    await asyncio.wait([task])

    assert bodies[0]["metadata"]["annotations"] == {"juneau.loutres.me/proof": proof}
