"""`kubectl juneau audit` names a node whose kernel rejects the BPF programs."""

import pytest

from tests.cli.simulated_cluster import pod, world

EVENT = {
    "reason": "KernelRejectsPrograms",
    "eventTime": "2020-01-02T00:00:00.000000Z",
    "message": "too large",
}
CLAUSE = "; the kernel has rejected its BPF programs: too large"


@pytest.fixture
def cluster():
    with world() as made:
        yield made


def audit(cluster, *more_pods):
    items = cluster.items
    cluster.items = lambda kind, *options: (
        [EVENT] if kind == "events" else [*items(kind, *options), *more_pods]
    )
    return [finding["cause"] for finding in cluster.run("audit").problems]


def test_a_daemon_that_cannot_start(cluster):
    cluster.down.add("two")
    [cause] = audit(cluster)
    assert cause.startswith("juneau's daemon on node two is not ready")
    assert cause.endswith(CLAUSE)


@pytest.mark.parametrize(("created", "clause"), [("2020-01-01", CLAUSE), ("2020-01-03", "")])
def test_a_stopped_rollout_quotes_no_event_of_an_earlier_pod(cluster, created, clause):
    metadata = {"labels": {"app": "juneau-node"}, "creationTimestamp": f"{created}T00:00:00Z"}
    [cause] = audit(cluster, pod("juneau-system/new", node="two", status={}, **metadata))
    assert cause.endswith(f"so the old one goes on{clause}")


def test_a_node_that_has_recovered_is_no_problem(cluster):
    assert audit(cluster) == []
