"""A rollout counts as finished while its old Pods still drain. Some tests must wait until these are gone."""

from tests.timing.waiting import wait_until_gone


def wait_for_deleted_pods(cluster, *selection):
    """`selection`: the options of kubectl that select the Pods."""
    deleted = "-o=jsonpath={.items[*].metadata.deletionTimestamp}"
    wait_until_gone(lambda: cluster.kubectl("get", "pods", *selection, deleted))
