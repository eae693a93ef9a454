"""A package with three applications and a handler on the cluster, and a client that keeps them under load."""

import json
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.e2e import traffic
from tests.e2e.tenants import BLUE, NAMESPACE, run
from tests.programs import kept_connections, three_applications
from tests.stand_ins.installed_package import distribution
from tests.timing.waiting import wait_until

CLIENT = f"{BLUE}1"
NAMES = "asgi", "wsgi", "aiohttp"


@pytest.fixture(scope="module")
def deployed(vpcs, packages):
    def reload_on_secret(pod_spec):
        pod_spec["containers"][0]["args"].append("--reload-on-secret")

    services = {name: f"three_applications:{name.title()}" for name in (*NAMES, "handler")}
    files = distribution("three", "1.0", **services)
    files["three_applications.py"] = Path(three_applications.__file__).read_text()
    packages.deploy("three", packages.build("three:1", files, "aiohttp"), change=reload_on_secret)
    packages.set_secret("three", key="old")
    wait_until(lambda: keys_in_use(vpcs) == 3 * "old")
    yield vpcs
    packages.remove("three")


def keys_in_use(cluster):
    urls = [f"http://{name}.juneau.cluster.local/200/0" for name in NAMES]
    return run(cluster, CLIENT, "curl", "-s", "--max-time", "10", *urls, check=False)


@contextmanager
def under_load(cluster, say):
    """Yield a dict that has the count of each outcome after the block."""
    outcomes = {}
    command = "python3", "-c", Path(kept_connections.__file__).read_text(), "6"
    with traffic.running(cluster, CLIENT, *command, namespace=NAMESPACE) as client:
        yield outcomes
        outcomes.update(json.loads(client.communicate("\n", timeout=180)[0]))
    say(f"requests: {outcomes}")


def release_under_load(packages, say, release):
    with under_load(packages.cluster, say) as outcomes:
        packages.cluster.kubectl("set", "env", "daemonset/three", "-n=three", f"RELEASE={release}")
        packages.wait_for_new_pods("three")
    assert outcomes.keys() == {"old", "handler: old", "handler: old bye"}
