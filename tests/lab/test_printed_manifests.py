"""The manifests of `juneau run --print-manifests` give a Pod the network that the command would have."""

import json
from pathlib import Path

import pytest

from tests.lab.isolated_host import isolated_host
from tests.lab.labcli import JUNEAU
from tests.programs import egress_attempts as attempts
from tests.stand_ins.stand_in_internet import stand_ins

pytestmark = [pytest.mark.root, pytest.mark.slow]


@pytest.fixture(scope="module")
def machine(tmp_path_factory):
    folder = tmp_path_factory.mktemp("run")
    with isolated_host(folder) as made, stand_ins(made.netns, folder):
        yield made


@pytest.fixture(scope="class")
def job(machine):
    """Runs Python in a Pod of a lab with the printed manifests."""
    pod = "---\n{apiVersion: v1, kind: Pod, metadata: {name: job, namespace: sandbox},"
    pod += " spec: {containers: [{name: a, image: none}]}}"
    machine.up(machine.ok("run", *attempts.OPTIONS, "--print-manifests") + pod, "--uplink")
    yield lambda script: machine.ok("lab", "exec", "job", "--", "python3", "-c", script)
    machine.ok("lab", "down")


class TestInALab:
    def test_the_table_of_attempts(self, job):
        assert json.loads(job(Path(attempts.__file__).read_text())) == attempts.ATTEMPTS

    def test_short_connections_need_no_second_syn(self, job):
        assert job(attempts.SHORT_CONNECTIONS) == "0\n"


def test_lab_pods_have_their_user_and_lab_run_shows_their_denials(machine):
    pod = """---
apiVersion: v1
kind: Pod
metadata: {name: job, namespace: sandbox}
spec:
  securityContext: {runAsUser: 54321, runAsGroup: 54322}
  volumes:
  - {name: v}
  - {name: f, downwardAPI: {items: [{path: name, mode: 256, fieldRef: {fieldPath: metadata.name}}]}}
  initContainers:
  - name: first
    command: [sh, -c, id -u >/data/uid]
    securityContext: {runAsUser: 54323}
    volumeMounts: [{name: v, mountPath: /data, subPath: a/b}]
  containers:
  - {name: main, image: none, volumeMounts: [{name: v, mountPath: /data}, {name: f, mountPath: /f}]}
"""
    script = "id -u; id -G; grep NoNewPrivs /proc/self/status; cat /data/a/b/uid /f/name; getent hosts a.test"
    path = machine.write(machine.ok("run", "--print-manifests") + pod)
    done = machine.run(
        "lab", "run", "-f", path, "--", *JUNEAU, "lab", "exec", "job", "--", "sh", "-c", script
    )
    assert done.stdout.split() == ["54321", "54322", "NoNewPrivs:", "1", "54323", "job"], done.stderr
    assert "denied lookup of a.test (egress of sandbox/job: not_allowed" in done.stderr
