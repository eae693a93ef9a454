"""The real kube-apiserver and Prometheus dial a Pod of a Vpc: part of `make e2e-operator`.

The API server of the test cluster is on no node, so these use the nodes of tests/lab/routed_nodes.py.
"""

import base64
import json
import ssl
import threading
from http.server import BaseHTTPRequestHandler
from socketserver import ThreadingTCPServer

import pytest

from bench.netns import within
from bench.peers.process import installed, serving
from e2e.cluster.client import made_by
from e2e.control_plane import ControlPlane
from tests.lab.routed_nodes import DB, PORT, routed_nodes, service_objects, set_endpoint, set_ports
from tests.stand_ins.self_signed import certificate
from tests.timing.waiting import wait_until

pytestmark = pytest.mark.cluster

NAME = "db.default.svc"
DENIAL = "answered from the Vpc"


class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        self.respond("text/plain; version=0.0.4", "rows 42\n")

    def do_POST(self):
        review = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        review["response"] = {
            "uid": review.pop("request")["uid"],
            "allowed": False,
            "status": {"message": DENIAL},
        }
        self.respond("application/json", json.dumps(review))

    def respond(self, content_type, body):
        self.send_response(200)
        self.send_header("Content-Type", content_type)
        self.send_header("Content-Length", len(body))
        self.end_headers()
        self.wfile.write(body.encode())


@pytest.fixture(scope="module")
def nodes():
    with routed_nodes() as running:
        yield running


@pytest.fixture(scope="module")
def server_certificate(nodes):
    """The Pod `db` serves metrics and a webhook."""
    public, private = certificate(nodes.folder / "tls", NAME)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(public, private)

    with nodes.inside("db", lambda: ThreadingTCPServer(("", PORT), Handler)) as server:
        server.daemon_threads = True
        server.socket = context.wrap_socket(server.socket, server_side=True, do_handshake_on_connect=False)
        threading.Thread(target=server.serve_forever).start()
        yield public
        server.shutdown()


def webhook_configuration(public):
    service = {"namespace": "default", "name": "db", "port": PORT}
    webhook = {
        "name": "db.example.com",
        "sideEffects": "None",
        "admissionReviewVersions": ["v1"],
        "timeoutSeconds": 3,
        "rules": [
            {"apiGroups": [""], "apiVersions": ["v1"], "operations": ["CREATE"], "resources": ["secrets"]}
        ],
        "clientConfig": {"caBundle": base64.b64encode(public.read_bytes()).decode(), "service": service},
    }
    kind = {"apiVersion": "admissionregistration.k8s.io/v1", "kind": "ValidatingWebhookConfiguration"}
    return kind | {"metadata": {"name": "db"}, "webhooks": [webhook]}


@pytest.mark.parametrize(
    ("aggregator_routing", "needed", "useless"),
    [("true", "clusterPorts", "serveClusterIP"), ("false", "serveClusterIP", "clusterPorts")],
)
def test_the_api_server_calls_a_webhook(
    nodes, server_certificate, tmp_path, aggregator_routing, needed, useless
):
    def set_only(field):
        ports = [PORT] if field == "clusterPorts" else []
        set_ports(nodes, "blue", *ports)
        set_endpoint(nodes, serves_cluster_ip=field == "serveClusterIP")

    def create_secret():
        return plane.kubectl("create", "secret", "generic", "test", "--dry-run=server", check=False).stdout

    options = {"kube-apiserver": [f"--enable-aggregator-routing={aggregator_routing}"]}
    plane = ControlPlane(tmp_path, made_by("e2e/binaries"), enter=within(nodes.netns["one"]), options=options)
    try:
        set_only(None)
        plane.start(with_controllers=False)
        plane.kubectl("wait", "--for=create", "namespace/default")
        for each in (*service_objects(), webhook_configuration(server_certificate)):
            plane.kubectl("create", "--validate=false", "-f=-", text=json.dumps(each))
        wait_until(lambda: "failed calling webhook" in create_secret())

        set_only(useless)
        assert "failed calling webhook" in create_secret()

        set_only(needed)
        wait_until(lambda: DENIAL in create_secret())
    finally:
        plane.stop()


def test_prometheus_scrapes_a_pod_ip(nodes, server_certificate, tmp_path):
    set_ports(nodes, "blue", PORT)
    job = {
        "job_name": "db",
        "scrape_interval": "2s",
        "scheme": "https",
        "tls_config": {"ca_file": str(server_certificate), "server_name": NAME},
        "static_configs": [{"targets": [f"{DB}:{PORT}"]}],
    }
    (tmp_path / "config").write_text(json.dumps({"scrape_configs": [job]}))

    options = f"--config.file={tmp_path}/config", f"--storage.tsdb.path={tmp_path}/data"
    query = "curl -s --noproxy '*' '127.0.0.1:9090/api/v1/query?query=rows' || true"
    with serving([*within(nodes.netns["plain-two"]), installed("prometheus"), *options]):
        wait_until(lambda: '"42"' in nodes.shell("plain-two", query))
