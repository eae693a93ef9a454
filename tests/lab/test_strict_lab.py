"""`juneau lab up --strict-tenancy`."""

from __future__ import annotations

import pytest

from tests.lab.labcli import TWO_VPCS, LabCli, pod
from tests.manifests.manifest_text import service, vpc
from tests.timing.waiting import wait_until

pytestmark = pytest.mark.root

NAMESPACE = """---
apiVersion: v1
kind: Namespace
metadata: {name: default, labels: {juneau.loutres.me/subnet: blue}}
"""
DNS = "{service: {consume: true}, virtualServices: {dns: {upstreams: [192.0.2.54]}}}"


def test_a_strict_lab_keeps_a_namespace_in_its_vpc(tmp_path):
    lab = LabCli(tmp_path)
    web = "---\n" + service("web", "{clusterIP: 10.96.0.80, ports: [{port: 80}]}", "blue")
    lab.up(
        TWO_VPCS + NAMESPACE + pod("p", "blue") + web, "--strict-tenancy", "--allowed-server", "192.0.2.53"
    )
    try:

        def refusal(text):
            return lab.run("apply", "-f", lab.write(text, "change.yaml")).stderr

        def resolves():
            return "10.96.0.80" in lab.in_pod("p", "dig", "+short", "web.default.svc.cluster.local").stdout

        assert "Namespace default may not use Vpc green" in refusal(pod("q", "green"))
        assert "may not use Vpc default" in refusal(pod("q", "default"))
        assert "tenancy.allowedServers" in refusal(vpc("blue", DNS))
        assert resolves()
        lab.ok("apply", "-f", lab.write(NAMESPACE.replace("blue", "green"), "change.yaml"))
        wait_until(lambda: not resolves())  # the node daemon is strict too
    finally:
        lab.ok("lab", "down")
