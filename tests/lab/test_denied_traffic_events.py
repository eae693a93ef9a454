"""From denied packets to the Events that a tenant reads."""

import pytest

from juneau.node.flow_log import collector
from juneau.node.process.denial_events import DenialEvents
from tests.lab.endpoint_lab import EndpointLab, pod
from tests.manifests.manifest_text import subnet, vpc
from tests.timing.waiting import wait_until

pytestmark = pytest.mark.root

DB, DNS = "10.80.0.11", "10.80.0.2"
CLOSED = """{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: closed},
spec: {podSelector: {matchLabels: {app: db}}, policyTypes: [Ingress, Egress]}}"""


def test_events_name_the_flows_the_policy_and_no_pod_of_another_namespace(tmp_path, monkeypatch):
    monkeypatch.setattr(collector, "INTERVAL_S", 0.05)
    foreign = pod("secret", "blue", "10.80.0.12").replace('"name":', '"namespace": "bank", "name":')
    pods = pod("web", "blue", "10.80.0.10"), pod("db", "blue", DB, "db"), foreign
    documents = vpc("blue", "{service: {consume: true}}"), subnet("blue", "blue"), *pods, CLOSED
    written = []
    with EndpointLab(tmp_path, *documents, has_process=False).running() as lab:
        assert lab.ask("web", DB, 5432) == "bpf.policy_ingress"
        assert lab.ask("db", DNS, 53) == "bpf.policy_egress"
        lab.run("bank/secret", "bash", "-c", f"echo > /dev/udp/{DB}/9")
        reporting = lab.start(DenialEvents(lab.lab.node, lambda *event: written.append(event)).run())
        wait_until(lambda: len(written) >= 2)
        reporting.cancel()
    assert {str(key) for key, _, _ in written} == {"Pod default/db"}
    messages = {reason: message for _, reason, message in written}
    assert messages.keys() == {"IngressDenied", "EgressDenied"}
    assert "5432/tcp from 10.80.0.10 (Pod web)" in messages["IngressDenied"]
    assert "9/udp from 10.80.0.12 (a Pod of another namespace)" in messages["IngressDenied"]
    assert messages["EgressDenied"] == (
        f"egress denied: 53/tcp to {DNS} (DNS: needs the rule for k8s-app: kube-dns in kube-system, or an"
        " ipBlock): no rule of NetworkPolicy closed allows it"
    )
