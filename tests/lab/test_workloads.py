"""Which Pods a lab creates for Deployments, StatefulSets and Jobs. The test acts as the runtime."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

import pytest

from juneau.control import manifest_reader
from juneau.control.api import resources as res
from juneau.control.apply import apply
from juneau.control.store.embedded import EmbeddedStore
from juneau.lab.kube import workload_controllers
from tests.manifests.workload_text import pod_spec, workload
from tests.timing.waiting import until

ONCE = pod_spec(spec={"restartPolicy": "Never"})


class WorkloadCluster:
    def __init__(self) -> None:
        self.store = EmbeddedStore()
        self.workloads = workload_controllers.WorkloadController(
            self.store, lambda namespace: asyncio.sleep(0)
        )

    @property
    def pods(self) -> dict[str, res.Pod]:
        return {pod.name: pod for pod in self.store.objects.all(res.Pod)}

    async def settled(self) -> set[str]:
        await until(lambda: self.workloads.is_idle)
        return set(self.pods)

    async def apply(self, text: str) -> set[str]:
        for each in manifest_reader.parse(text):
            await apply(self.store, each.resource)
        return await self.settled()

    async def report(self, name: str, phase: str = "Running", **more: object) -> set[str]:
        ready = res.CoreCondition(type="Ready", status=str(phase == "Running"))
        status = res.PodStatus(phase=phase, conditions=[ready], **more)
        await self.store.update_status(self.pods[name].model_copy(update={"status": status}))
        return await self.settled()

    def conditions(self, kind: type) -> set[str]:
        (found,) = self.store.objects.all(kind)
        return {each.type for each in found.status.conditions if each.status == "True"}


@pytest.fixture
async def world(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> AsyncIterator[WorkloadCluster]:
    monkeypatch.setattr(workload_controllers, "_RETRY_S", 0)
    made = WorkloadCluster()
    running = asyncio.create_task(made.workloads.run())
    yield made
    running.cancel()
    assert not [record for record in caplog.get_records("call") if record.exc_info]


async def test_a_deployment_keeps_its_pods(world: WorkloadCluster):
    assert await world.apply(workload("Deployment", "web", replicas=2)) == {"web-d0", "web-d1"}
    first = world.pods["web-d0"].metadata.uid
    await world.store.delete(res.Pod, "web-d1", "default")
    assert await world.settled() == {"web-d0", "web-d1"}
    await world.report("web-d0")
    assert not world.conditions(res.Deployment)
    assert await world.apply(workload("Deployment", "web", replicas=1)) == {"web-d0"}
    assert (world.pods["web-d0"].metadata.uid, world.conditions(res.Deployment)) == (
        first,
        {"Available", "Ready"},
    )
    await world.apply(workload("Deployment", "web", pod_spec("new")))
    assert world.pods["web-d0"].spec.containers[0].command[-1] == "new"
    await world.store.delete(res.Deployment, "web", "default")
    assert not await world.settled()


async def test_a_stateful_set_starts_its_pods_in_order(world: WorkloadCluster):
    assert await world.apply(workload("StatefulSet", "db", replicas=2, serviceName="dbs")) == {"db-0"}
    assert await world.report("db-0") == {"db-0", "db-1"}
    assert (world.pods["db-1"].spec.hostname, world.pods["db-1"].spec.subdomain) == ("db-1", "dbs")
    parallel = workload("StatefulSet", "p", replicas=2, podManagementPolicy="Parallel", ordinals={"start": 5})
    assert await world.apply(parallel) >= {"p-5", "p-6"}


async def test_a_job_runs_until_enough_pods_have_succeeded(world: WorkloadCluster):
    assert await world.apply(workload("Job", "j", ONCE, completions=3, parallelism=2)) == {"j-j0", "j-j1"}
    assert len(await world.report("j-j0", "Succeeded")) == 3
    assert len(await world.report("j-j1", "Failed")) == 4
    await world.report("j-j2", "Succeeded")
    assert not world.conditions(res.Job)
    assert len(await world.report("j-j3", "Succeeded")) == 4
    assert world.conditions(res.Job) == {"Complete"}


async def test_a_job_fails_at_its_backoff_limit_and_a_changed_one_runs_again(world: WorkloadCluster):
    await world.apply(workload("Job", "j", ONCE, backoffLimit=1))
    await world.report("j-j0", "Failed")
    assert await world.report("j-j1", "Failed") == {"j-j0", "j-j1"}
    assert world.conditions(res.Job) == {"Failed"}
    again = workload("Job", "j", pod_spec(spec={"restartPolicy": "OnFailure"}), backoffLimit=1)
    assert (await world.apply(again), world.conditions(res.Job)) == ({"j-j0"}, set())
    assert not await world.report("j-j0", containerStatuses=[{"name": "main", "restartCount": 2}])
    assert world.conditions(res.Job) == {"Failed"}


async def test_a_suspended_job_makes_no_pods(world: WorkloadCluster):
    assert not await world.apply(workload("Job", "j", ONCE, suspend=True))
