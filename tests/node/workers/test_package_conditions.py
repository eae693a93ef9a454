"""What a daemon writes into its Pod's status about the packages of third-party services."""

from __future__ import annotations

from unittest.mock import AsyncMock

import pytest

from juneau.control.api.graph.object_index import Objects
from juneau.control.api.resources import Pod
from juneau.control.store.interface import Unavailable
from juneau.node.process.package_conditions import PackageConditions
from juneau.node.workers.worker_state import WorkerState
from juneau.worker_protocol.shard import Shard

RUNS = WorkerState("note", frozenset(["note"]), {}, Shard(), 0, True, "", (), {}, version="1.2")
REFUSED = "start note: no password"


@pytest.fixture
def server():
    """Its `objects` have the daemon's Pod, with the last condition that was written."""
    made = AsyncMock(objects=Objects(), failures=[])

    def patch(method, path, body, **_):
        if made.failures:
            raise made.failures.pop()
        made.objects.put(Pod(metadata={"name": "daemon", "namespace": "juneau-system"}, **body))

    made.request.side_effect = patch
    return made


def written(server):
    conditions = (call.args[2]["status"]["conditions"][0] for call in server.request.call_args_list)
    return [(each["status"], each["reason"], each["message"]) for each in conditions]


@pytest.mark.parametrize(
    ("second_worker", "expected"),
    [
        ({}, ("True", "Running", "version 1.2 runs")),
        ({"is_serving": False}, ("Unknown", "Starting", "version 1.2 is starting")),
        ({"problem": "it is blocked"}, ("False", "Failed", "version 1.2 has failed: it is blocked")),
        (
            {"not_ready": {("note", name): "no disk" for name in "ba"}},
            (
                "False",
                "NotReady",
                "version 1.2 runs, but service note is not ready in Subnet a and 1 more: no disk",
            ),
        ),
        (
            {"not_ready": {("note", ""): "no disk"}},
            ("False", "NotReady", "version 1.2 runs, but service note is not ready: no disk"),
        ),
        (
            {"reload_problem": REFUSED},
            ("False", "ReloadFailed", f"version 1.2 runs, but cannot start with its new Secret: {REFUSED}"),
        ),
        ({"failed": (REFUSED,)}, ("False", "Failed", f"version 1.2 has failed: {REFUSED}")),
        (
            {"failed": (REFUSED,), "errors": {("note", name): REFUSED for name in "bac"}},
            (
                "False",
                "Failed",
                f"version 1.2 has failed: service note does not answer in Subnet a and 2 more: {REFUSED}",
            ),
        ),
    ],
)
async def test_a_state_is_written_once(server, second_worker, expected):
    conditions = PackageConditions(server, "juneau-system/daemon", server.objects)
    for _ in range(2):
        await conditions.update([RUNS, RUNS._replace(**second_worker)])
    assert written(server) == [expected]
    assert server.request.call_args.args[1] == "/api/v1/namespaces/juneau-system/pods/daemon/status"


async def test_crashes_count_for_five_minutes_even_if_the_service_answers_in_between(server):
    conditions = PackageConditions(server, "juneau-system/daemon", server.objects)
    for restarts in (0, 1, 2, *[3] * 61):
        await conditions.update([RUNS._replace(restarts=restarts)])
    assert [reason for _, reason, _ in written(server)] == ["Running", "CrashLoop", "Running"]


async def test_a_failed_write_is_repeated(server):
    server.failures = [Unavailable("no answer")]
    conditions = PackageConditions(server, "juneau-system/daemon", server.objects)
    for _ in range(3):
        await conditions.update([RUNS])
    assert len(written(server)) == 2


async def test_a_condition_that_was_removed_is_written_again(server):
    conditions = PackageConditions(server, "juneau-system/daemon", server.objects)
    await conditions.update([RUNS])
    server.objects.put(Pod(metadata={"name": "daemon", "namespace": "juneau-system"}))
    await conditions.update([RUNS])
    assert written(server) == [("True", "Running", "version 1.2 runs")] * 2


def test_a_worker_explains_only_its_own_services_and_vpcs():
    worker = RUNS._replace(shard=Shard(1, 2), problem="it is blocked")
    asked = (("note", 3), ("note", 2), ("other", 3))
    assert [worker.why_not(*each, "a") for each in asked] == ["it is blocked", "", ""]


@pytest.mark.parametrize(
    ("state", "reason", "message"),
    [
        ({}, "Running", "version 1.2 in Pod team/note-x runs"),
        ({"is_attached": False, "problem": "it is gone"}, "NoWorker", "no Pod of its DaemonSet is attached"),
        (
            {"difference": "its code differs", "new_version_problem": REFUSED},
            "DeclarationDiffers",
            "version 1.2 in Pod team/note-x runs, but its code differs",
        ),
        (
            {"new_version_problem": REFUSED},
            "RolloutStopped",
            f"version 1.2 in Pod team/note-x runs, but cannot be replaced: {REFUSED}",
        ),
    ],
)
async def test_the_condition_of_a_declared_package_names_its_pod(server, state, reason, message):
    conditions = PackageConditions(server, "juneau-system/daemon", server.objects)
    await conditions.update([RUNS._replace(pod="team/note-x", **state)])
    assert written(server) == [(str(reason == "Running"), reason, message)]


async def test_the_condition_of_a_deleted_package_is_removed(server):
    conditions = PackageConditions(server, "juneau-system/daemon", server.objects)
    await conditions.update([RUNS])
    server.request.side_effect = None
    await conditions.update([])
    removal = {"type": "package.juneau.loutres.me/note", "$patch": "delete"}
    assert server.request.call_args.args[2] == {"status": {"conditions": [removal]}}
