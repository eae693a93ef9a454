"""`kubectl juneau audit` names a node whose kernel rejects the BPF programs, or lacks Landlock."""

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


def test_a_replica_without_landlock_is_named_while_it_exists(cluster):
    record = "2020-01-02T00:00:00+00:00 Function not implemented"
    data = {"no-landlock.webhook": record, "no-landlock.deleted": record}
    config_map = {"metadata": {"name": "juneau-webhook-packages"}, "data": data}
    items = cluster.items
    ours = ("configmaps", "--namespace=juneau-system")
    cluster.items = lambda *arguments: [config_map] if arguments == ours else items(*arguments)

    [warning] = [text for text in cluster.run("audit").facts["warning"] if "Landlock" in text]

    assert warning.startswith("third-party packages can read the token of Pod juneau-system/webhook")
    assert "no Landlock on node webhook: Function not implemented" in warning
