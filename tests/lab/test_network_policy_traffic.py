"""NetworkPolicies in a lab, with real packets."""

import json
import os
import signal
from select import select

import pytest
import yaml

from juneau.control.api.resources import NetworkPolicy, Pod, Service
from juneau.node.observe import client
from tests.lab.endpoint_lab import TIMEOUT_S, EndpointLab, pod, service
from tests.manifests.manifest_text import subnet, vpc
from tests.node.observe.scraped_metrics import scrape, total

pytestmark = pytest.mark.root

WEB, DB, GUEST, DNS = "10.80.0.10", "10.80.0.11", "10.80.0.12", "10.80.0.2"
INGRESS, EGRESS = "bpf.policy_ingress", "bpf.policy_egress"
NETWORK = vpc("blue", "{service: {consume: true}}"), subnet("blue", "blue")
PODS = pod("web", "blue", WEB, "web"), pod("db", "blue", DB, "db"), pod("guest", "blue", GUEST)
NOTHING = "{policyTypes: [Ingress, Egress]}"


def app(name):
    return f"podSelector: {{matchLabels: {{app: {name}}}}}"


WEB_TO_DB = f"{{{app('db')}, ingress: [{{from: [{{{app('web')}}}], ports: [{{port: 8080}}]}}]}}"


def policy(spec, name="p"):
    return (
        f"{{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {{name: {name}}}, spec: {spec}}}"
    )


@pytest.fixture(scope="module")
def shared(tmp_path_factory):
    twin = vpc("green"), subnet("green", "green"), pod("twin", "green", GUEST, "web")
    documents = *NETWORK, *PODS, *twin, service("db", "blue")
    with EndpointLab(tmp_path_factory.mktemp("lab"), *documents).running() as lab, lab.listen("db"):
        yield lab


@pytest.fixture
def lab(shared):
    """`db` listens at port 8080. A Pod of another Vpc has the address of `guest` and the labels of `web`."""
    yield shared
    left = [each.name for each in shared.lab.cluster.store.objects.all(NetworkPolicy)]
    shared.delete(NetworkPolicy, *left)
    shared.apply(*PODS)


def test_a_policy_tracks_label_changes_and_ends_when_it_is_deleted(lab):
    lab.apply(policy(WEB_TO_DB))
    calls = [("web", DB, 8080), ("web", DB, 8081), ("guest", DB, 8080), ("db", GUEST, 8080)]
    assert [lab.ask(*call) for call in calls] == ["answered", INGRESS, INGRESS, "refused"]
    lab.apply(pod("guest", "blue", GUEST, "web"), pod("web", "blue", WEB, "old"))
    assert [lab.ask(name, DB, 8080) for name in ("web", "guest")] == [INGRESS, "answered"]
    lab.delete(NetworkPolicy, "p")
    assert lab.ask("web", DB, 8080) == "answered"


def test_a_policy_tracks_the_labels_of_a_namespace(lab):
    lab.apply(policy("{ingress: [{from: [{namespaceSelector: {matchLabels: {team: a}}}]}]}"))
    for team, fate in ("a", "answered"), ("b", INGRESS):
        lab.apply(
            f"{{apiVersion: v1, kind: Namespace, metadata: {{name: default, labels: {{team: {team}}}}}}}"
        )
        assert lab.ask("web", DB, 8080) == fate


def test_egress_rules_apply_to_the_backend_address(lab):
    at = lab.get(Service, "db").spec.cluster_ip
    for peer, port, fate in [
        (app("db"), "port: 8000, endPort: 8080", "answered"),
        (app("db"), "port: 80", EGRESS),
        (f"ipBlock: {{cidr: {at}/32}}", "protocol: TCP", EGRESS),
        (f"ipBlock: {{cidr: 10.80.0.0/24, except: [{GUEST}/32]}}", "protocol: TCP", "answered"),
    ]:
        lab.apply(policy(f"{{{app('web')}, egress: [{{to: [{{{peer}}}], ports: [{{{port}}}]}}]}}"))
        assert lab.ask("web", at) == fate, (peer, port)


def test_dns_needs_the_usual_rule(lab):
    lab.apply(policy(NOTHING))
    assert lab.ask("web", DNS, 53) == EGRESS
    system = "namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: kube-system}}"
    servers = "podSelector: {matchLabels: {k8s-app: kube-dns}}"
    rule = f"{{to: [{{{system}, {servers}}}], ports: [{{port: 53, protocol: UDP}}]}}"
    lab.apply(policy(f"{{egress: [{rule}]}}", "dns"))
    answer = lab.run("web", "dig", f"@{DNS}", "+short", "+time=30", "db.default.svc.cluster.local")
    assert answer.stdout.strip() == lab.get(Service, "db").spec.cluster_ip
    assert lab.ask("web", DNS, 53) == EGRESS


def test_a_connection_lasts_as_long_as_its_permission(lab):
    with lab.listen("db", 8090) as listener, lab.connection("web", DB, listener, port=8090) as flow:
        lab.apply(
            policy(WEB_TO_DB.replace("8080", "8090")), policy(NOTHING.replace("{", f"{{{app('db')}, "), "q")
        )
        assert lab.carries(flow) == "both ways"
        lab.delete(NetworkPolicy, "p")
        assert lab.send(flow.client, flow.server) in (INGRESS, "reset")


def test_policies_apply_to_the_first_packet_of_a_new_pod(lab):
    lab.apply(policy(f"{{{app('new')}, egress: [{{ports: [{{protocol: UDP, port: 9002}}]}}]}}"))
    send = f"echo > /dev/udp/{DB}/9001; echo > /dev/udp/{DB}/9002; sleep infinity"
    new = yaml.safe_load(pod("new", "blue", app="new"))
    new["spec"]["containers"] = [{"name": "main", "command": ["bash", "-c", send]}]
    with lab.receive("db", 9001) as denied, lab.receive("db", 9002) as allowed:
        lab.apply(json.dumps(new))
        assert select([allowed], [], [], TIMEOUT_S)[0]
        assert not select([denied], [], [], 0)[0]
    assert [
        row["dropped"] for row in client.get(lab.lab.state.control, "denials") if row["port"] == 9001
    ] == [1]
    lab.delete(Pod, "new")


def test_pods_stay_isolated_while_the_daemon_is_replaced(lab):
    lab.apply(policy(WEB_TO_DB.replace("port: 8080", "port: 9003, protocol: UDP")))
    with lab.receive("db", 9003) as server, lab.receive("web") as web, lab.receive("guest") as guest:
        server.settimeout(TIMEOUT_S)

        def only_web_arrives():
            guest.sendto(b"x", (DB, 9003))
            web.sendto(b"x", (DB, 9003))
            assert server.recvfrom(1)[1][0] == WEB

        only_web_arrives()
        os.kill(old := lab.daemon(), signal.SIGKILL)
        lab.during(lab.restarted(old), only_web_arrives)
        only_web_arrives()


def test_trace_denials_and_metrics_name_the_isolating_policy(lab):
    lab.apply(policy(WEB_TO_DB), policy(f"{{{app('db')}}}", "closed"))
    lab.apply(policy(f"{{{app('web')}, policyTypes: [Egress], egress: [{{to: [{{{app('db')}}}]}}]}}", "out"))

    def trace(source, target):
        return client.get(lab.lab.state.control, "trace", {"source": source, "target": target})

    assert [step for step in trace("web", "db:80")["path"] if "NetworkPolicy" in step] == [
        "egress of Pod default/web: allowed by NetworkPolicy out",
        "ingress of Pod default/db: allowed by NetworkPolicy p",
    ]
    denied = trace("guest", f"{DB}:8080")
    assert (denied["result"], denied["counter"]) == ("dropped", INGRESS)
    assert denied["cause"].startswith(
        "Pod default/db is isolated for ingress by NetworkPolicy closed, p, and no"
    )
    assert "Pod default/web is isolated for egress by NetworkPolicy out" in trace("web", GUEST)["cause"]

    assert lab.ask("guest", DB, 8099) == INGRESS
    row = next(line for line in lab.cli.ok("denials").splitlines() if "8099" in line).split()
    assert row[:6] + row[-1:] == [
        "blue",
        "default/db",
        "ingress",
        GUEST,
        "default/guest",
        "8099/tcp",
        "closed,p",
    ]
    page = client.get(lab.lab.state.control, "overview")
    assert [row["policies"] for table, row in page if table == "denials" and row["port"] == 8099] == [
        ["closed", "p"]
    ]
    metrics = scrape(lab.cli)
    assert total(metrics, "isolated_pods", direction="ingress") == total(metrics, "policies_enforced") == 1
    assert total(metrics, "failures_total", reason=INGRESS) > 0
