"""Which workloads `kubectl juneau audit` submits as a dry run, and what it says without strict tenancy.

tests/control/test_audit_dry_runs.py has the verdicts of a real API server.
"""

from juneau.cli.kubectl import workload_admission
from juneau.cli.kubectl.cluster_client import Forbidden
from juneau.control.api import resources as res
from tests.cli.simulated_cluster import core, network, world

SUBNET = f"{res.ANNOTATION}subnet"
BLUE = {SUBNET: "blue"}
TENANTS = (
    *network("blue", "10.80.0.0/24"),
    core("Namespace", "own", labels=BLUE),
    core("Namespace", "gone", labels={SUBNET: "Revoked"}),
)


def workload(kind, name, annotations=None, *, args=(), pod=None, **rest):
    template = {
        "metadata": {"annotations": annotations or {}},
        "spec": {"containers": [{"name": "main", "args": [*args]}]} | (pod or {}),
    }
    spec = {"jobTemplate": {"spec": {"template": template}}} if kind == "CronJob" else {"template": template}
    return core(kind, name, spec=spec, **rest)


def audit(*workloads, dry_run, args=("--strict-tenancy",)):
    """Return its facts with these workloads, and with a controller that has these arguments."""
    listed = [workload("Deployment", "juneau-system/juneau-controller", args=args), *workloads]
    with world(*TENANTS) as cluster:
        items = cluster.items
        cluster.items = lambda *what: listed if what[0] == workload_admission.WORKLOADS else items(*what)
        cluster.dry_run = dry_run
        report = cluster.run("audit --no-nodes")
    assert report.problems == []
    return report.facts


def test_the_api_server_is_asked_about_each_workload_that_is_meant_for_a_subnet():
    ended = {"conditions": [{"type": "Complete", "status": "True"}]}
    facts = audit(
        workload("CronJob", "default/nightly", BLUE),
        workload("Deployment", "default/empty", {SUBNET: ""}),
        workload("StatefulSet", "default/typo", {"juneau.loutre.me/subnet": "blue"}),
        workload("DaemonSet", "own/agent", pod={"hostNetwork": True}),
        workload("Deployment", "default/plain"),
        workload("Deployment", "gone/revoked", BLUE),
        workload("ReplicaSet", "default/old", BLUE, ownerReferences=[{"kind": "Deployment"}]),
        workload("Job", "default/done", BLUE, status=ended),
        dry_run=lambda pod: f"no {pod['metadata']['generateName']}",
    )
    assert facts["warning"] == [
        "new Pods of CronJob default/nightly are refused: no nightly-",
        "new Pods of Deployment default/empty are refused: no empty-",
        "new Pods of StatefulSet default/typo are refused: no typo-",
        "new Pods of DaemonSet own/agent are refused: no agent-",
    ]
    assert facts.keys().isdisjoint({"note", "if strict", "not checked"})


def test_workloads_without_a_verdict_get_one_line():
    def forbid(pod):
        raise Forbidden("you lack a permission")

    facts = audit(*(workload("Deployment", f"own/{name}") for name in "abc"), dry_run=forbid)
    assert facts["not checked"] == [
        "whether new Pods of Deployment own/a and of 2 more are admitted: you lack a permission"
    ]
    assert "warning" not in facts


def test_without_strict_tenancy_it_says_so_and_what_a_switch_would_refuse():
    facts = audit(
        workload("Deployment", "default/guest", BLUE),
        workload("DaemonSet", "own/agent", pod={"hostNetwork": True}),
        workload("Deployment", "own/right"),
        dry_run=lambda pod: "",
        args=(),
    )
    [note] = facts["note"]
    assert note.startswith("tenancy is not strict")
    guest, agent, unknown = facts["if strict"]
    assert "Deployment default/guest would be refused: Namespace default may not use Vpc blue" in guest
    assert "DaemonSet own/agent would be refused: Namespace own may not use Vpc default" in agent
    assert unknown.startswith("audit cannot know")
    assert "warning" not in facts
