"""`audit` names the image of juneau's init containers if a node cannot pull it."""

import pytest

from tests.cli.simulated_cluster import network, pod, world

pytestmark = [pytest.mark.root, pytest.mark.slow]


def waiting_for(container):
    state = {"waiting": {"reason": "ImagePullBackOff"}}
    return {"initContainerStatuses": [{"name": container, "image": "busybox:1.37", "state": state}]}


def test_only_juneaus_own_container_is_reported():
    ours = pod("db", "blue", status=waiting_for("juneau-address-check"))
    theirs = pod("web", "blue", status=waiting_for("migrate"))
    with world(*network("blue", "10.80.0.0/24"), ours, theirs) as cluster:
        [problem] = [each for each in cluster.run("audit").problems if "initImage" in each["advice"]]
    assert problem["cause"].startswith("Pod default/db cannot start: node one cannot pull busybox:1.37")


def test_a_failed_preflight_is_a_warning_after_its_pods_are_gone():
    about = {"kind": "Pod", "name": "juneau-preflight-x", "fieldPath": "spec.initContainers{init-image}"}
    messages = "Error: ErrImagePull", 'Failed to pull image "busybox:1.37": no such host'
    events = [{"involvedObject": about, "reason": "Failed", "message": each} for each in messages]
    with world() as cluster:
        items = cluster.items
        cluster.items = lambda kind, *options: events if kind == "events" else items(kind, *options)
        facts, problems = cluster.run("audit")
    assert problems == []
    assert 'initImage: Failed to pull image "busybox:1.37"' in facts["warning"][0]
