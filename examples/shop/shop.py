"""An ordinary application, which knows nothing of juneau: it calls the API server, and a server outside."""

import os
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.request import urlopen

from kubernetes import client, config

config.load_incluster_config()
api = client.CoreV1Api()


def pods() -> str:
    items = api.list_namespaced_pod(os.environ["NAMESPACE"], _request_timeout=10).items
    return "".join(f"{pod.metadata.namespace}/{pod.metadata.name} {pod.status.pod_ip}\n" for pod in items)


def download() -> str:
    with urlopen(os.environ["URL"], timeout=10) as answer:
        return f"{os.environ['NAMESPACE']} downloaded {len(answer.read())} bytes\n"


class Shop(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        page = {"/pods": pods, "/download": download}.get(self.path)
        text = page() if page else f"I am {os.environ['NAMESPACE']}\n"
        self.send_response(200)
        self.end_headers()
        self.wfile.write(text.encode())


ThreadingHTTPServer(("", 8080), Shop).serve_forever()
