"""The conformance suite of ClusterNetworkPolicy. `make e2e` runs two tests, `make e2e-cluster-policy` all."""

import os
import re
import subprocess
from pathlib import Path

import pytest

from tests.e2e.objects import ours

pytestmark = [pytest.mark.cluster, pytest.mark.conformance]

ALL = os.environ.get("JUNEAU_ALL_POLICY_TESTS") == "1"
OUT_OF_REACH = "SCTP|Gress|InlineCIDR|PortRange|NodePeers"
"""These 12 tests connect with SCTP or to nodes."""
COUNT = 18
SAMPLE = ("CNPAdminTierPriorityField", "CNPBaselineTierIngressNamedPort")
SUBNET = "cluster-policies"
TOO_COSTLY = " && cidr(self) == cidr(self).masked()"
"""For old API servers: see docs/operate/network-policy.md."""


@pytest.fixture
def suite(juneau, tmp_path):
    """The CRD is installed while the node daemons run, and removed again."""
    build = Path(__file__).parents[2] / "e2e/cluster-policy/build"
    folder = Path(subprocess.check_output([build], text=True).strip())
    text = (folder / "crd.yaml").read_text()
    (tmp_path / "crd.yaml").write_text(text.replace(TOO_COSTLY, "") if juneau.version < (1, 34) else text)
    crd = f"--filename={tmp_path / 'crd.yaml'}"
    juneau.kubectl("apply", "--server-side", crd)
    juneau.apply(ours("Vpc", SUBNET), ours("Subnet", SUBNET, vpc=SUBNET, cidr="10.83.0.0/24"))
    juneau.kubectl("wait", "--for=condition=Established", crd)
    juneau.kubectl("wait", "--for=condition=Ready", f"subnet/{SUBNET}")
    yield folder / "conformance.test"
    juneau.kubectl("delete", "namespaces", f"--selector=juneau.loutres.me/subnet={SUBNET}", "--wait=false")
    juneau.kubectl("delete", crd)


@pytest.mark.timeout(1800)
def test_cluster_network_policy_in_a_vpc(juneau, suite, tmp_path):
    chosen = f"skip=TestConformance/({OUT_OF_REACH})" if ALL else f"run=TestConformance/({'|'.join(SAMPLE)})"
    options = f"-cluster={juneau.kubeconfig}", f"-subnet={SUBNET}", "-image=localhost/tools:1"
    command = [*juneau.enter, suite, "-test.v", "-test.timeout=25m", f"-test.{chosen}", *options]
    log = tmp_path / "conformance.log"
    with log.open("wb") as file:
        done = subprocess.run(command, stdout=file, stderr=file, check=False)
    states = re.findall(r"--- (\w+): TestConformance/(\w+) ", log.read_text())
    assert [name for state, name in states if state != "PASS"] == [], f"see {log}"
    assert (done.returncode, len(states)) == (0, COUNT if ALL else len(SAMPLE)), f"see {log}"
