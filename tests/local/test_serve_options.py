"""`juneau serve` enables its service, and gives it settings and a Secret: with --local, and in a lab."""

import secrets
import subprocess
import sys
from typing import Literal

import pytest
from pydantic import SecretStr

from juneau.services import ServiceError, ServiceSettings, VirtualService
from juneau.worker.setting_flags import vpc_settings

SERVICE = """
from juneau.services import ServiceSettings, VirtualService

class Settings(ServiceSettings):
    enabled: bool = False
    most_names: int = 1

class Keyed(VirtualService):
    offset, tcp_ports, settings_class = 5, (80,), Settings

    async def handle_tcp(self, reader, writer):
        most = self.settings_of(writer.get_extra_info("tenant")).most_names
        writer.write(b"%d %s %s" % (most, self.read_secret("key"), self.secret_path("key").read_bytes()))
"""
LOCAL = "--local", "--local-port=0", "--exec=curl -s telnet://127.0.0.1:$JUNEAU_PORT </dev/null"
IN_LAB = f"--name=t{secrets.token_hex(4)}", "--exec=curl -s telnet://10.80.0.5:80 </dev/null"


def serve(folder, *arguments):
    command = [sys.executable, "-P", "-m", "juneau.cli.main", "serve", "--service-state=../state", *arguments]
    return subprocess.run(command, cwd=folder, capture_output=True, text=True, timeout=200)


@pytest.fixture
def code(tmp_path):
    (folder := tmp_path / "my-service").mkdir()
    return folder


@pytest.mark.slow
@pytest.mark.parametrize(
    "where", [pytest.param(LOCAL, id="local"), pytest.param(IN_LAB, id="lab", marks=pytest.mark.root)]
)
def test_a_service_that_is_off_by_default_gets_its_settings_and_its_secret(code, where):
    (code / "keyed.py").write_text(SERVICE)
    (code / "keys").mkdir()
    (code / "keys/key").write_text("sesame")
    done = serve(code, "keyed.py:Keyed", "--setting=mostNames=7", "--service-secret=keys", *where)
    assert done.stdout == "7 sesame sesame", done.stderr
    assert "warning" not in done.stderr.lower()


class Settings(ServiceSettings):
    greeting: str = ""
    most_names: int = 1
    servers: tuple[str, ...] = ()
    mode: Literal["on", "off"] = "on"
    key: SecretStr | None = None
    rate: float = 1


class Configured(VirtualService):
    settings_class = Settings


@pytest.mark.parametrize(
    ("text", "value"),
    [
        ("greeting=no", "no"),
        ("greeting=a: b=c", "a: b=c"),
        ("servers=[a, b]", ["a", "b"]),
        ("mostNames=3", 3),
        ("mode=off", "off"),
        ("key=0123", "0123"),
        ("key=abc #def", "abc #def"),
        ("key=#abc", "#abc"),
        ("key=[abc", "[abc"),
        ("key=null", None),
        ("rate=1e3", 1000),
    ],
)
def test_a_value_is_yaml_unless_its_field_is_text(text, value):
    field = text.partition("=")[0]
    assert vpc_settings(Configured(), [text]) == {"configured": {"enabled": True, field: value}}


@pytest.mark.parametrize(
    ("service", "text", "error"),
    [
        (Configured, "most_names=3", r"most_names: unknown \(write mostNames\)"),
        (Configured, "mostNames=many", "mostNames: input should be a valid integer, not 'many'"),
        (Configured, "servers=[a", "is not YAML"),
        (Configured, "greeting", "not of the form FIELD=VALUE"),
        (VirtualService, "a=b", "has no settings"),
    ],
)
def test_a_wrong_setting_is_refused(service, text, error):
    with pytest.raises(ServiceError, match=error):
        vpc_settings(service(), [text])


HANDLER = "\nasync def handle(reader, writer):\n    writer.write(TEXT)\n"
ALLOWED = """
import os, socket, requests
with socket.socket() as probe:
    probe.bind(("127.0.0.1", 0))
near, far = socket.socketpair()
near.sendmsg([b"x"])
os.makedirs(os.path.expanduser("~/.cache"), exist_ok=True)
open(os.path.expanduser("~/.cache/of-a-library"), "w").close()
TEXT = b"found"
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("more", "warnings"),
    [
        ("", []),
        ("socket.create_server(('127.0.0.1', 0))", ["listen in a thread of its own, or when it is imported"]),
    ],
)
def test_local_warns_only_about_what_a_worker_forbids(code, monkeypatch, more, warnings):
    monkeypatch.setenv("HOME", str(code / "home"))
    (code / "home").mkdir()
    (code / "server").mkdir()
    (code / "server/app.py").write_text(ALLOWED + more + HANDLER)
    done = serve(code, "server/app.py:handle", "--tcp=80", *LOCAL)
    assert done.stdout == "found", done.stderr
    said = [line.partition("a service cannot ")[2].partition(" (")[0] for line in done.stderr.splitlines()]
    assert [*filter(None, said)] == warnings


@pytest.mark.slow
def test_a_file_that_falls_back_to_a_plain_import_is_served_from_any_directory(code):
    (code / "texts.py").write_text("TEXT = b'found'")
    relative = "from .texts import TEXT"
    (code / "both.py").write_text(f"try: {relative}\nexcept ImportError: from texts import TEXT" + HANDLER)
    (code / "relative.py").write_text(relative + HANDLER)
    assert serve(code, "both.py:handle", "--tcp=80", *LOCAL).stdout == "found"
    refused = serve(code, "relative.py:handle", "--tcp=80", *LOCAL).stderr
    assert "the name 'my-service' is taken or invalid (rename that directory)" in refused
