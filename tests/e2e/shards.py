"""Which files run on which of the two clusters of `make e2e`. Decision 0063 says why there are two.

Each of xdist's workers starts a cluster of its own, and runs the files of one shard on it.
"""

import os

import pytest

FIRST, SECOND = "first", "second"
SHARDS = (FIRST, SECOND) if int(os.environ.get("PYTEST_XDIST_WORKER_COUNT", "1")) > 1 else (FIRST,)
"""Those of this run."""

CPU_BOUND = (
    "test_cluster_network_policy.py",
    "test_conformance.py",
    "test_first_service.py",
    "test_killed_cluster_cleanup.py",
    "test_network_policy.py",
    "test_pod_lifecycle.py",
    "test_service_packages.py",
    "test_with_tenants_caller_addresses.py",
)
"""They start dozens of Pods or processes at once."""

HITLESS_ROLLOUTS = (
    "test_a_new_version.py",
    "test_a_new_version_with_packages.py",
    "test_a_new_version_with_tenants.py",
    "test_application_releases.py",
    "test_encryption.py",
    "test_restarts.py",
    "test_rollouts.py",
    "test_team_releases.py",
    "test_with_tenants_credential_proxy.py",
)
"""A deleted daemon waits only 15 s for its successor, so these must not run beside a CPU-bound file."""

FIRST_FILES = (*CPU_BOUND, *HITLESS_ROLLOUTS)
"""The files of one shard never overlap."""


def assign(item):
    """Give a test the shard of its file, unless it has chosen one."""
    if item.get_closest_marker("xdist_group"):
        return

    is_first = len(SHARDS) == 1 or item.path.name in FIRST_FILES
    item.add_marker(pytest.mark.xdist_group(FIRST if is_first else SECOND))


def shard_of(item):
    return item.get_closest_marker("xdist_group").args[0]


def items_on_the_cluster_of(path, items):
    """Return the tests that run on the same cluster as the file `path`."""
    e2e_items = [item for item in items if item.path.parent == path.parent]
    shard = next(shard_of(item) for item in e2e_items if item.path == path)
    return [item for item in e2e_items if shard_of(item) == shard]
