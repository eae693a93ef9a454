"""A namespace that admits a Pod also admits it with juneau's init container."""

from __future__ import annotations

import asyncio
import json

import pytest

from juneau.control.api.resources.quantities import parse_quantity
from juneau.model.addressing import InstalledService, PodFile
from tests.control.kubernetes_cluster import KubernetesCluster
from tests.manifests.manifest_text import pod, subnet, vpc

pytestmark = [pytest.mark.api, pytest.mark.slow]

NTP = InstalledService("ntp", 3, PodFile("/etc/chrony/chrony.conf", "server {address}"))
SIZED = "{limits: {cpu: 50m, memory: 128Mi}}"
LARGE = "{limits: {cpu: 1, memory: 1Gi}}"
RULES = (
    ("{type: Container, default: {cpu: 200m, memory: 128Mi}, maxLimitRequestRatio: {cpu: 2}}", "{}"),
    ("{type: Container, min: {memory: 64Mi}}", SIZED),
    ("{type: Container, max: {cpu: 50m}}", SIZED),
    ("{type: Pod, max: {cpu: 50m}}", SIZED),
    ("", "{}"),
    ("", LARGE),
    ("", "{requests: {cpu: 1, memory: 1Gi}}"),
    ("{type: Container, min: {cpu: 200m}, maxLimitRequestRatio: {memory: 1}}", LARGE),
    ("{type: Container, max: {example.com/gpu: 4}}", "{limits: {example.com/gpu: 1}}"),  # also the default
    ("{type: Container, max: {hugepages-2Mi: 1Gi}}", "{limits: {cpu: 1, hugepages-2Mi: 100Mi}}"),
)


async def test_limit_ranges_admit_the_pod_in_the_same_qos_class(installed):
    async def kubectl(*arguments, text=""):
        return (await asyncio.to_thread(installed.plane.kubectl, *arguments, text=text)).stdout

    async def admitted(place, namespace, resources):
        text = pod("p", place, spec=f"{{containers: [{{name: main, image: none, resources: {resources}}}]}}")
        return json.loads(
            await kubectl("create", namespace, "--dry-run=server", "-o=json", "-f=-", text=text)
        )

    async with KubernetesCluster(installed, services=[NTP]) as cluster:
        await cluster.start()
        await cluster.apply(vpc("blue"), subnet("blue", "blue"))
        for number, (rule, resources) in enumerate(RULES):  # the API server caches a namespace's LimitRanges
            await cluster.apply(f"{{apiVersion: v1, kind: Namespace, metadata: {{name: limited-{number}}}}}")
            namespace = f"-n=limited-{number}"
            text = f"apiVersion: v1\nkind: LimitRange\nmetadata: {{name: rule}}\nspec: {{limits: [{rule}]}}"
            await kubectl("apply", namespace, "-f=-", text=text)
            ordinary, ours = [await admitted(place, namespace, resources) for place in ("", "blue")]
            assert len(ours["spec"]["initContainers"]) == 1
            assert ours["status"]["qosClass"] == ordinary["status"]["qosClass"]
            requests = ours["spec"]["initContainers"][0]["resources"].get("requests", {})
            charged = ordinary["spec"]["containers"][0]["resources"].get("requests", {})
            assert all(
                parse_quantity(amount) <= parse_quantity(charged[name]) for name, amount in requests.items()
            )
            for name, most in (("cpu", "100m"), ("memory", "32Mi")):  # or a resize would stop at its size
                assert f"min: {{{name}" in rule or parse_quantity(requests.get(name, 0)) <= parse_quantity(
                    most
                )
        await cluster.stop()
