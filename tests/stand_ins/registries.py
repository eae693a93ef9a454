"""Stand-ins for the APIs of the credential proxy's example rules, with generated packages.

Each one checks its key as the real API does, and answers just enough for the usual client.
"""

import base64
import gzip
import hashlib
import io
import json
import os
import re
import socket
import ssl
import subprocess
import tarfile
import zipfile
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from websockets.frames import Frame, Opcode
from websockets.utils import accept_key

KEYS = {
    name: f"invented-{name}-key-0123" for name in ("openai", "anthropic", "github", "packages", "registry")
}
INDEX = "packages.example.com"
LFS_STORE = "lfs.example.com"
"""Like GitHub, the stand-in keeps the files of git-lfs at another host, which needs no key."""
HOSTS = ("api.openai.com", "api.anthropic.com", "api.github.com", "github.com", INDEX, "ghcr.io", LFS_STORE)
_REGISTRY_TOKEN = "short-lived-token"
_MAKE_REPOSITORIES = """
git init --quiet --initial-branch=main work
echo hello >work/README
git -C work add README
git -C work -c user.name=ada -c user.email=ada@example.com commit --quiet --message=hello
git clone --quiet --bare work ada/app.git
git clone --quiet --bare work public/tool.git
"""


def _zip(files):
    content = io.BytesIO()
    with zipfile.ZipFile(content, "w") as archive:
        for name, text in files.items():
            archive.writestr(name, text)
    return content.getvalue()


def _tar(files):
    content = io.BytesIO()
    with tarfile.open(fileobj=content, mode="w") as archive:
        for name, text in files.items():
            info = tarfile.TarInfo(name)
            info.size = len(text)
            archive.addfile(info, io.BytesIO(text.encode()))
    return content.getvalue()


def _digest(content):
    return f"sha256:{hashlib.sha256(content).hexdigest()}"


def npm_tarball(name):
    files = {"package/package.json": json.dumps({"name": name, "version": "1.0.0"})}
    files["package/index.js"] = f"module.exports = {name!r}\n"
    return gzip.compress(_tar(files), mtime=0)


def npm_dist(name):
    """Return the URL and the checksum of a package."""
    checksum = base64.b64encode(hashlib.sha512(npm_tarball(name)).digest()).decode()
    return f"https://{INDEX}/npm/{name}/-/{name}-1.0.0.tgz", f"sha512-{checksum}"


def _image_files():
    layer = _tar({"hello": "hello\n" * 200_000})
    rootfs = {"type": "layers", "diff_ids": [_digest(layer)]}
    config = json.dumps({"architecture": "amd64", "os": "linux", "rootfs": rootfs}).encode()
    layer = gzip.compress(layer, mtime=0)

    def describe(kind, content):
        return {
            "mediaType": f"application/vnd.oci.image.{kind}",
            "digest": _digest(content),
            "size": len(content),
        }

    manifest = {"schemaVersion": 2, "config": describe("config.v1+json", config)}
    manifest["layers"] = [describe("layer.v1.tar+gzip", layer)]
    blobs = {f"/v2/ada/app/blobs/{_digest(each)}": each for each in (config, layer)}
    return {"/v2/": b"{}", "/v2/ada/app/manifests/1": json.dumps(manifest).encode(), **blobs}


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    # A short answer goes out in one piece. skopeo closes its connection as soon as it has the header of a
    # 401, and if the body came later, the proxy would rightly log that call as cut off.
    wbufsize = -1

    def do_GET(self):
        self.route, _, self.query = self.path.partition("?")
        self.body = self.read_body()
        self.server.calls.append(
            (self.headers["Host"], self.command, self.route, self.headers["Authorization"])
        )
        serve = (
            self.openai,
            self.anthropic,
            self.github_api,
            self.git,
            self.index,
            self.registry,
            self.lfs_store,
        )
        serve[HOSTS.index(self.headers["Host"])]()

    do_POST = do_PUT = do_GET

    def log_message(self, *args):
        pass

    def read_body(self):
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        if self.headers["Transfer-Encoding"] == "chunked":
            while size := int(self.rfile.readline(), 16):
                body += self.rfile.read(size + 2)[:-2]
            self.rfile.readline()
        return gzip.decompress(body) if self.headers["Content-Encoding"] == "gzip" else body

    def answer(self, body, content_type="application/json", status=200, headers=None):
        content = body if isinstance(body, bytes) else json.dumps(body).encode()
        self.send_response(status)
        for name, value in {
            "Content-Type": content_type,
            "Content-Length": len(content),
            **(headers or {}),
        }.items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(content)

    def require(self, value, header="Authorization", challenge='Basic realm="stand-in"'):
        """Return whether the request has this credential. If it has not, answer with 401."""
        if self.headers[header] != value:
            self.answer({"message": "wrong key"}, status=401, headers={"WWW-Authenticate": challenge})
        return self.headers[header] == value

    def require_basic(self, user, key):
        return self.require("Basic " + base64.b64encode(f"{user}:{KEYS[key]}".encode()).decode())

    def openai(self):
        if not self.require(f"Bearer {KEYS['openai']}"):
            return
        if self.headers["Upgrade"] != "websocket":
            self.answer({"id": self.route, "data": [{"id": "model"}], "output": [], "choices": []})
            return
        self.send_response(101)
        self.send_header("Upgrade", "websocket")
        self.send_header("Sec-WebSocket-Accept", accept_key(self.headers["Sec-WebSocket-Key"]))
        self.end_headers()
        self.wfile.write(Frame(Opcode.TEXT, b"hello").serialize(mask=False))
        self.close_connection = True

    def anthropic(self):
        if self.require(KEYS["anthropic"], "x-api-key"):
            self.answer({"id": self.route})

    def github_api(self):
        if not self.require(f"Bearer {KEYS['github']}"):
            return
        if self.route == "/repos/ada/app/issues":
            link = '<https://api.github.com/repositories/1234/issues?page=2>; rel="next"'
            self.answer([{"number": 1}], headers={"Link": link})
        else:
            self.answer([{"number": 2}])

    def git(self):
        is_public = self.route.startswith("/public/")
        if not is_public and not self.require_basic("x-access-token", "github"):
            return
        if "/info/lfs/" in self.route:
            self.lfs_api()
            return

        variables = {
            "PATH": os.environ["PATH"],
            "GIT_PROJECT_ROOT": str(self.server.repositories),
            "GIT_HTTP_EXPORT_ALL": "1",
            "GIT_PROTOCOL": self.headers.get("Git-Protocol", ""),
            "REMOTE_USER": "" if is_public else "ada",
            "REQUEST_METHOD": self.command,
            "PATH_INFO": self.route,
            "QUERY_STRING": self.query,
            "CONTENT_TYPE": self.headers.get("Content-Type", ""),
        }
        done = subprocess.run(["git", "http-backend"], input=self.body, env=variables, stdout=subprocess.PIPE)
        head, _, content = done.stdout.partition(b"\r\n\r\n")
        fields = dict(line.split(": ", 1) for line in head.decode().splitlines())
        self.answer(content, fields.get("Content-Type", "text/plain"), int(fields.get("Status", "200")[:3]))

    def lfs_api(self):
        request = json.loads(self.body)
        if self.route.endswith("/locks/verify"):
            self.answer({"ours": [], "theirs": []}, "application/vnd.git-lfs+json")
            return
        for each in request["objects"]:
            each["actions"] = {request["operation"]: {"href": f"https://{LFS_STORE}/{each['oid']}"}}
            each["authenticated"] = True
        self.answer({"objects": request["objects"]}, "application/vnd.git-lfs+json")

    def lfs_store(self):
        if self.command == "PUT":
            self.server.lfs_files[self.route] = self.body
            self.answer(b"")
        else:
            self.answer(self.server.lfs_files[self.route], "application/octet-stream")

    def index(self):
        if not self.require(f"Bearer {KEYS['packages']}"):
            return
        if go := re.fullmatch(r"/go/(.+)/@v/v1\.0\.0\.(info|mod|zip)", self.route):
            module, kind = go.groups()
            go_mod = f"module {module}\n\ngo 1.19\n"
            files = {f"{module}@v1.0.0/go.mod": go_mod, f"{module}@v1.0.0/a.go": "package a\n"}
            self.answer({"info": {"Version": "v1.0.0"}, "mod": go_mod.encode(), "zip": _zip(files)}[kind])
        elif npm := re.fullmatch(r"/npm/([^/]+)/-/.*\.tgz", self.route):
            self.answer(npm_tarball(npm[1]), "application/octet-stream")
        elif self.route.startswith("/npm/-/npm/v1/security/"):
            self.answer({})
        elif self.route == "/simple/six/":
            self.answer(b'<!DOCTYPE html><a href="/files/six-1.0-py3-none-any.whl">six</a>', "text/html")
        elif self.route.startswith("/files/"):
            files = {"six-1.0.dist-info/METADATA": "Metadata-Version: 2.1\nName: six\nVersion: 1.0\n"}
            files["six-1.0.dist-info/WHEEL"] = "Wheel-Version: 1.0\nTag: py3-none-any\n"
            self.answer(_zip(files), "application/octet-stream")
        else:
            self.answer({}, status=404)

    def registry(self):
        challenge = 'Bearer realm="https://ghcr.io/token",service="ghcr.io"'
        if self.route == "/token":
            if self.require_basic("ada", "registry"):
                self.answer({"token": _REGISTRY_TOKEN})
        elif self.require(f"Bearer {_REGISTRY_TOKEN}", challenge=challenge):
            content = self.server.image_files.get(self.route)
            self.answer(content or {}, "application/vnd.oci.image.manifest.v1+json", 200 if content else 404)


class Registries(ThreadingHTTPServer):
    """It serves all HOSTS with HTTPS. `certificates` has HOST.pem for each."""

    request_queue_size = socket.SOMAXCONN

    def __init__(self, address, certificates, repositories):
        super().__init__(address, _Handler)
        self.calls = []
        """The host, method, path and Authorization of each request."""
        self.lfs_files = {}
        self.image_files = _image_files()
        self.repositories = repositories
        repositories.mkdir()
        subprocess.run(["sh", "-ec", _MAKE_REPOSITORIES], cwd=repositories, check=True)

        contexts = {host: ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER) for host in HOSTS}
        for host, context in contexts.items():
            context.load_cert_chain(certificates / f"{host}.pem")
        first = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        first.sni_callback = lambda connection, name, _: setattr(connection, "context", contexts[name])
        self.socket = first.wrap_socket(self.socket, server_side=True, do_handshake_on_connect=False)

    def server_bind(self):
        self.socket.bind(self.server_address)  # HTTPServer would also look its own name up, without a DNS

    def handle_error(self, request, client_address):
        """The proxy resets the connections that it no longer needs."""
