"""`tenancy.allowedServers` reaches running node daemons."""

import itertools
import json

import pytest

from tests.e2e.phases import Phase
from tests.timing.waiting import wait_until

pytestmark = pytest.mark.cluster
PHASE = Phase.STRICT_TENANCY

SYSTEM = "-n=juneau-system"
_SERIAL = itertools.count()


@pytest.fixture
def allow(juneau, strict_tenancy):
    """Yield a function that sets the list. Restore it, or the next `helm upgrade` would have a conflict."""
    target = "configmap/juneau-tenancy", SYSTEM

    def allow(servers):
        patch = json.dumps({"data": {"allowed-servers": servers}})
        juneau.kubectl("patch", *target, "--field-manager=helm", f"--patch={patch}")

    before = juneau.kubectl("get", *target, "-o=jsonpath={.data.allowed-servers}")
    yield allow
    allow(before)


def test_running_daemons_reload_the_allowed_servers(juneau, allow):
    daemons = juneau.kubectl("get", "pod", SYSTEM, "-l=app=juneau-node", "-o=name").split()
    assert len(daemons) == len(juneau.nodes)
    allow("192.0.2.53\nlogs.example:514")
    for daemon in daemons:
        wait_until(lambda: "allowed servers: 192.0.2.53, logs.example:514" in log(juneau, daemon))  # noqa: B023


def log(cluster, daemon):
    """Any change of a Pod makes the kubelet update its volumes at once, instead of within a minute."""
    cluster.kubectl("annotate", daemon, SYSTEM, "--overwrite", f"test={next(_SERIAL)}")
    return cluster.kubectl("logs", daemon, SYSTEM)
