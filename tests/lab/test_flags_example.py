"""examples/flags serves two VPCs in a lab, with a real PostgreSQL, its metrics and its traces."""

import json
import sys

import pytest
from prometheus_client.parser import text_string_to_metric_families

from tests.docs.doc_blocks import ROOT
from tests.lab.isolated_host import isolated_host
from tests.lab.labcli import pod
from tests.lab.postgres_pod import database as database
from tests.manifests.manifest_text import subnet, vpc
from tests.node.observe.scraped_metrics import scrape
from tests.timing.waiting import wait_until

pytestmark = [pytest.mark.root, pytest.mark.slow]

COLLECTOR = """
import sys
from http.server import BaseHTTPRequestHandler, HTTPServer
from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import ExportTraceServiceRequest

class Handler(BaseHTTPRequestHandler):
    def do_POST(self):
        export = ExportTraceServiceRequest.FromString(self.rfile.read(int(self.headers["Content-Length"])))
        with open(sys.argv[1], "a") as file:
            print(export, file=file)
        self.send_response(200)
        self.end_headers()

HTTPServer(("", 4318), Handler).serve_forever()
"""
COLLECTOR_MANIFESTS = """
---
apiVersion: v1
kind: Service
metadata: {name: collector, namespace: data}
spec: {selector: {app: collector}, ports: [{port: 4318}]}
---
apiVersion: v1
kind: Pod
metadata: {name: collector, namespace: data, labels: {app: collector}}
spec:
  containers:
  - {name: main, image: python, command: %s, readinessProbe: {tcpSocket: {port: 4318}, periodSeconds: 1}}
"""


def tenant(name):
    return f"---\n{vpc(name)}---\n{subnet(name, name)}{pod(name, name)}"


def counted_puts(lab):
    samples = [sample for family in text_string_to_metric_families(scrape(lab)) for sample in family.samples]
    return sum(
        each.value
        for each in samples
        if each.name == "http_requests_total" and each.labels["method"] == "PUT"
    )


def test_it_serves_two_vpcs_and_a_successor(tmp_path, database):
    traces = tmp_path / "traces.txt"
    traces.touch()
    collector = COLLECTOR_MANIFESTS % json.dumps([sys.executable, "-c", COLLECTOR, str(traces)])

    def call(name, method, path):
        return lab.in_pod(
            name, "curl", "-sm60", "--noproxy", "*", "-X", method, f"flags.juneau:8000{path}"
        ).stdout

    with isolated_host(tmp_path) as lab:
        lab.up(
            database + collector + tenant("blue") + tenant("green"),
            f"--service={ROOT}/examples/flags/flags.py:Flags",
            "--service-metrics=flags",
            "--service-env=flags=OTEL_EXPORTER_OTLP_ENDPOINT=http://collector.data.svc.cluster.local:4318",
            "--service-env=flags=OTEL_BSP_SCHEDULE_DELAY=200",
            "--service-env=flags=no_proxy=*",
        )
        # The application may start before the database.
        assert wait_until(lambda: call("blue", "GET", "/flags")) == "{}"

        call("blue", "PUT", "/flags/dark?enabled=true")
        call("green", "PUT", "/flags/dark?enabled=true")
        call("green", "PUT", "/flags/dark?enabled=false")
        assert call("blue", "GET", "/flags") == '{"dark":true}'
        assert call("green", "GET", "/flags") == '{"dark":false}'

        wait_until(lambda: counted_puts(lab) == 3)
        wait_until(lambda: all(f'string_value: "{name}"' in traces.read_text() for name in ("blue", "green")))

        # A new Vpc of the same name gets no rows of the deleted one.
        blue = lab.write(tenant("blue"), "blue.yaml")
        lab.ok("delete", "-f", blue)
        assert call("green", "GET", "/flags") == '{"dark":false}'
        lab.ok("apply", "-f", blue)
        wait_until(lambda: [row["phase"] for row in lab.status()["pods"]] == ["Running"] * 4)
        assert wait_until(lambda: call("blue", "GET", "/flags")) == "{}"

        log = lab.log()
        assert log.count("Application startup complete") == 1
        assert '"PUT /flags/dark?enabled=false HTTP/1.1" 204 vpc=green' in log
