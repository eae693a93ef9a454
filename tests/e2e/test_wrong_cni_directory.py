"""An upgrade to a wrong `node.cniBinDir` stops no Pod, and the right value repairs a node without CNI."""

import subprocess

import pytest

from tests.docs.doc_blocks import ROOT
from tests.e2e.deleted_pods import wait_for_deleted_pods
from tests.e2e.doc_commands import helm_command
from tests.e2e.earlier_release import wait_for_rollouts
from tests.e2e.objects import pod
from tests.e2e.phases import Phase
from tests.timing.waiting import wait_until

pytestmark = pytest.mark.cluster
PHASE = Phase.OWN_VALUES

EVENTS = "events", "-n=default", "--field-selector=reason=CniBinDirWrong"


def set_directory(cluster, directory):
    helm = *helm_command(cluster), "-n=juneau-system"
    values = "--reuse-values", f"--set=node.cniBinDir={directory}"
    subprocess.run([*helm, "upgrade", "juneau", ROOT / "deploy/chart", *values], check=True)


def test_a_wrong_directory_is_reported_and_the_right_one_repairs_the_node(juneau, namespace):
    def reporting_node():
        return juneau.kubectl("get", *EVENTS, "-o=jsonpath={.items[*].involvedObject.name}")

    set_directory(juneau, "/opt/elsewhere")
    try:
        wait_until(reporting_node)
        [node] = (each for each in juneau.nodes if each.name == reporting_node())
        juneau.apply(pod("meanwhile", node.name, namespace))
        juneau.kubectl("wait", f"-n={namespace}", "--for=condition=Ready", "pod/meanwhile")

        # With this value, a configuration would name a plugin that the runtime cannot find.
        node.run("rm", "/opt/cni/bin/juneau-cni")
        juneau.apply(pod("stopped", node.name, namespace))
        wait_until(lambda: "failed to find plugin" in juneau.kubectl("events", f"-n={namespace}"))
    finally:
        set_directory(juneau, "/opt/cni/bin")

    wait_for_rollouts(juneau)
    juneau.kubectl("wait", f"-n={namespace}", "--for=condition=Ready", "pod/stopped")

    juneau.kubectl("delete", *EVENTS)
    wait_for_deleted_pods(juneau, "-n=juneau-system")
