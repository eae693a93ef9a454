"""Unchanged servers that learn their callers, as a team would deploy them: nginx, grpcio and PgBouncer."""

import yaml

from tests.docs.doc_blocks import ROOT
from tests.e2e import images

IMAGE = "docker.io/library/servers:1"
NAMESPACE = "platform"
EXAMPLE = list(yaml.safe_load_all((ROOT / "examples/caller-addresses.yaml").read_text()))

GRPC_SERVER = """
import concurrent.futures, json, urllib.request, grpc

def who(request, context):
    address = context.peer().rpartition(":")[0].partition(":")[2]
    found = json.load(urllib.request.urlopen(f"http://caller-lookup.juneau/v1/callers/{address}"))
    return "{vpc} {namespace}/{name} {uid}".format(**found).encode()

server = grpc.server(concurrent.futures.ThreadPoolExecutor(8))
methods = {"Who": grpc.unary_unary_rpc_method_handler(who)}
server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler("test.Callers", methods)])
server.add_insecure_port("0.0.0.0:9000")
server.start()
server.wait_for_termination()
"""
PGBOUNCER = """
[pgbouncer]
listen_addr = 0.0.0.0
unix_socket_dir =
auth_type = hba
auth_hba_file = /config/pg_hba.conf
auth_file = /config/users.txt
stats_users = red, blue
"""


def image(folder):
    return images.tools_with(IMAGE, folder, "nginx", "pgbouncer", directories=["var/lib/nginx"])


def _object(version, kind, name, **fields):
    return {"apiVersion": version, "kind": kind, "metadata": {"name": name, "namespace": NAMESPACE}} | fields


def service(name, ports, **spec):
    ports = [{"name": f"port-{port}", "port": port, "targetPort": target} for port, target in ports.items()]
    made = _object("v1", "Service", name, spec={"selector": {"app": name}, "ports": ports} | spec)
    made["metadata"]["annotations"] = {"juneau.loutres.me/caller-addresses": "true"}
    return made


def _container(name, port, *command):
    return {
        "name": name,
        "image": IMAGE,
        "command": command,
        "readinessProbe": {"tcpSocket": {"port": port}, "periodSeconds": 1},
        "lifecycle": {"preStop": {"exec": {"command": ["sleep", "10"]}}},
        "volumeMounts": [
            {"name": "config", "mountPath": "/config"},
            {"name": "scratch", "mountPath": "/scratch"},
        ],
    }


def _pod_spec(config, *containers):
    volumes = [{"name": "config", "configMap": {"name": config}}, {"name": "scratch", "emptyDir": {}}]
    return {"containers": containers, "volumes": volumes, "terminationGracePeriodSeconds": 15}


def whoami(greeting, max_surge=1):
    """Return a release of the DaemonSet, with the example's configuration of nginx."""
    [config] = (each["data"]["nginx.conf"] for each in EXAMPLE if each["kind"] == "ConfigMap")
    nginx = _container("nginx", 8080, "nginx", "-e", "stderr", "-c", "/config/nginx.conf")
    grpc = _container("grpc", 9000, "python3", "-c", GRPC_SERVER)
    labels = {"app": "whoami"}
    spec = {
        "selector": {"matchLabels": labels},
        "updateStrategy": {"rollingUpdate": {"maxSurge": max_surge, "maxUnavailable": 1 - max_surge}},
        "template": {"metadata": {"labels": labels}, "spec": _pod_spec(greeting, nginx, grpc)},
    }
    return [
        _object("v1", "ConfigMap", greeting, data={"nginx.conf": config.replace("hello", greeting)}),
        _object("apps/v1", "DaemonSet", "whoami", spec=spec),
    ]


def pgbouncer(node, ranges):
    """Return a PgBouncer that admits each tenant to its console, by the range alone."""
    files = {
        "pgbouncer.ini": PGBOUNCER,
        "pg_hba.conf": "".join(f"host all {vpc} {cidr} trust\n" for vpc, cidr in ranges.items()),
        "users.txt": "".join(f'"{vpc}" ""\n' for vpc in ranges),
    }
    container = _container("main", 6432, "pgbouncer", "--user=nobody", "/config/pgbouncer.ini")
    pod = _object("v1", "Pod", "db", spec=_pod_spec("db", container) | {"nodeName": node})
    pod["metadata"]["labels"] = {"app": "db"}
    return [_object("v1", "ConfigMap", "db", data=files), service("db", {5432: 6432}), pod]
