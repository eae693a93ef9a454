"""Applications and a handler under load, while juneau, their package or its Secret is replaced."""

import time

import pytest

from tests.e2e import faults, loaded_applications
from tests.e2e.doc_commands import follow
from tests.e2e.loaded_applications import keys_in_use, release_under_load, under_load
from tests.e2e.phases import Phase
from tests.timing.waiting import wait_until

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(1200)]
PHASE = Phase.OWN_VALUES

deployed = loaded_applications.deployed


def test_a_release_fails_no_request(deployed, packages, say):
    release_under_load(packages, say, 2)


def test_an_upgrade_of_juneau_cuts_no_connection(deployed, say):
    """A handler that drains would say `bye`."""

    def pods(namespace, app):
        return set(deployed.kubectl("get", "pod", f"-n={namespace}", f"-l=app={app}", "-o=name").split())

    old_daemons, workers = pods("juneau-system", "juneau-node"), pods("three", "three")
    with under_load(deployed, say) as outcomes:
        follow(deployed, "upgrade", node={"drainSeconds": 19})
        wait_until(lambda: not pods("juneau-system", "juneau-node") & old_daemons)
    assert outcomes.keys() == {"old", "handler: old"}
    assert pods("three", "three") == workers


def test_a_new_secret_fails_no_request_and_a_bad_one_is_reported(deployed, packages, say):
    def is_reported():
        return "cannot start with its new Secret" in faults.plugin(deployed, "audit", None)

    with under_load(deployed, say) as outcomes:
        packages.set_secret("three", key="bad")
        wait_until(is_reported)

        packages.set_secret("three", key="new")
        wait_until(lambda: keys_in_use(deployed) == 3 * "new")
        wait_until(lambda: not is_reported())
        time.sleep(25)  # the load must outlast the old worker, which drains for at most 20 s
    assert outcomes.keys() == {"old", "new", "handler: old", "handler: old bye", "handler: new"}
