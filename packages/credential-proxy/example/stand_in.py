"""A stand-in for a git server and a language model's API, so that you can try the proxy without real keys.

    python3 stand_in.py FOLDER

It serves HTTPS on port 8443, with the certificates FOLDER/HOST.pem. It accepts each key of the form
`stand-in-key-of-NAME`, and has the repository /ada/app.git. It needs git.
"""

import base64
import gzip
import json
import os
import ssl
import subprocess
import sys
import tempfile
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

KEY_PREFIX = "stand-in-key-of-"
MAKE_REPOSITORY = """
git init --quiet --initial-branch=main work
echo hello >work/README
git -C work add README
git -C work -c user.name=ada -c user.email=ada@example.com commit --quiet --message=hello
git clone --quiet --bare work ada/app.git
"""


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def do_GET(self) -> None:
        body = self.read_body()
        key = self.read_key()
        user = key.removeprefix(KEY_PREFIX)
        if not key.startswith(KEY_PREFIX):
            self.answer(401, b"the key is missing or wrong\n")
        elif ".git/" in self.path:
            self.serve_git(user, body)
        elif self.path == "/v1/chat/completions":
            self.stream_chat(user, json.loads(body))
        else:
            # A careless API, which echoes the key.
            self.answer(200, json.dumps({"user": user, "key": key}).encode() + b"\n")

    do_POST = do_DELETE = do_GET

    def read_key(self) -> str:
        scheme, _, value = self.headers.get("Authorization", "").partition(" ")
        if scheme == "Basic":
            return base64.b64decode(value).decode().partition(":")[2]
        return value

    def read_body(self) -> bytes:
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        if self.headers.get("Transfer-Encoding") == "chunked":
            while size := int(self.rfile.readline(), 16):
                body += self.rfile.read(size + 2)[:-2]
            self.rfile.readline()
        return gzip.decompress(body) if self.headers.get("Content-Encoding") == "gzip" else body

    def answer(self, status: int, body: bytes, content_type: str = "text/plain") -> None:
        self.send_response(status)
        self.send_header("Content-Type", content_type)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def serve_git(self, user: str, body: bytes) -> None:
        path, _, query = self.path.partition("?")
        variables = {
            "PATH": os.environ["PATH"],
            "GIT_PROJECT_ROOT": os.getcwd(),
            "GIT_HTTP_EXPORT_ALL": "1",
            "GIT_PROTOCOL": self.headers.get("Git-Protocol", ""),
            "REMOTE_USER": user,
            "REQUEST_METHOD": self.command,
            "PATH_INFO": path,
            "QUERY_STRING": query,
            "CONTENT_TYPE": self.headers.get("Content-Type", ""),
        }
        done = subprocess.run(["git", "http-backend"], input=body, env=variables, stdout=subprocess.PIPE)
        head, _, content = done.stdout.partition(b"\r\n\r\n")
        fields = dict(line.split(": ", 1) for line in head.decode().splitlines())
        self.answer(int(fields.get("Status", "200")[:3]), content, fields.get("Content-Type", "text/plain"))

    def stream_chat(self, user: str, question: dict) -> None:
        """Greet the user, and repeat the last message, with five words a second."""
        self.send_response(200)
        self.send_header("Content-Type", "text/event-stream")
        self.send_header("Transfer-Encoding", "chunked")
        self.end_headers()
        for word in f"Hello {user}, you said: {question['messages'][-1]['content']}".split():
            self.send_event(json.dumps({"choices": [{"index": 0, "delta": {"content": f"{word} "}}]}))
            time.sleep(0.2)
        self.send_event("[DONE]")
        self.wfile.write(b"0\r\n\r\n")

    def send_event(self, data: str) -> None:
        event = f"data: {data}\n\n".encode()
        self.wfile.write(b"%x\r\n%s\r\n" % (len(event), event))


def main(folder: Path) -> None:
    contexts = {}
    for path in folder.glob("*.pem"):
        contexts[path.stem] = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        contexts[path.stem].load_cert_chain(path)
    first = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    first.sni_callback = lambda connection, name, _: setattr(connection, "context", contexts[name])

    with tempfile.TemporaryDirectory() as repositories, ThreadingHTTPServer(("", 8443), Handler) as server:
        os.chdir(repositories)
        subprocess.run(["sh", "-ec", MAKE_REPOSITORY], check=True)
        server.socket = first.wrap_socket(server.socket, server_side=True, do_handshake_on_connect=False)
        server.serve_forever()


if __name__ == "__main__":
    main(Path(sys.argv[1]))
