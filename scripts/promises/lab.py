"""What a running lab shows: the JSON of the commands, the routes of its control socket, and its metrics."""

from __future__ import annotations

import asyncio
import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

import aiohttp
from prometheus_client.parser import text_string_to_metric_families
from typer.testing import CliRunner

from juneau.cli.main import app
from scripts.promises import ROOT, Entries

_JUNEAU: Final = (sys.executable, "-m", "juneau.cli.main")
_TIMEOUT_S: Final = 180
_COMMANDS: Final = (
    "doctor",
    "lab status",
    "lab down --name absent",
    "services",
    "flows",
    "flows --endpoint web",
    "conns",
    "conns --listening",
    "drops",
    "trace --from client --to 10.80.255.2:80",
    "dns query web.default.svc.cluster.local --pod client",
    "dns log",
    "dns cache",
    "dns cache --flush",
    "packetdrill scripts/promises/listen.pkt",
)
_ROUTES: Final = (
    *(f"/v1/{name}" for name in ("status", "services", "overview", "drops", "flows")),
    *(f"/v1/{name}" for name in ("conns", "listeners", "remnants", "endpoint?name=web")),
    "/v1/trace?source=default/client&target=10.80.255.2:80",
    "/v1/service?name=dns&what=log",
    "/v1/capture",
    *("/metrics", "/healthz", "/readyz", "/livez"),
)
_COUNTERS: Final = (".plane", ".passed", ".events", ".stacks.blue", ".stacks.default", ".workers")
"""Their keys are counters. Which of them appear depends on timing; `source_names` checks them."""
_BY_CHANCE: Final = ("juneau_dns_programming_duration_seconds",)
"""Metrics that have samples, and so labels, only if the lab's objects arrived in a certain order."""


class LabFailed(Exception):
    pass


def obstacle() -> str:
    """Return why this machine cannot run a lab, or "" if it can."""
    if os.geteuid():
        return "needs root"
    return ", ".join(each["what"] for each in _printed("doctor") if each["needed"] and not each["ok"])


def observe() -> dict[str, Entries]:
    with tempfile.TemporaryDirectory(prefix="juneau-") as folder:
        result, name = Path(folder, "result.json"), f"p{os.getpid()}"
        options = ("--name", name, "-f", "scripts/promises/lab.yaml", "--service", "examples/hello.py:Hello")
        inside = (sys.executable, "-m", __name__, str(result), f"{folder}/{name}/control.sock")
        command = (*_JUNEAU, "lab", "run", *options, "--", *inside)
        environment = os.environ | {"JUNEAU_STATE_DIR": folder, "PYTHONPATH": str(ROOT)}
        with subprocess.Popen(command, cwd=ROOT, env=environment, stderr=subprocess.PIPE, text=True) as run:
            try:
                _, errors = run.communicate(timeout=_TIMEOUT_S)
            except subprocess.TimeoutExpired:
                run.terminate()  # the lab then takes itself down
                errors = f"{run.communicate()[1]}no end within {_TIMEOUT_S} s"
        if run.returncode:
            raise LabFailed(f"run a lab: status {run.returncode} (--no-lab leaves it out)\n{errors}")
        found: dict[str, Entries] = json.loads(result.read_text())
        return found


def _printed(words: str) -> Any:
    """Return the JSON of a command. If it prints none, all its fields count as removed."""
    printed = CliRunner().invoke(app, [*words.split(), "--output", "json"]).stdout
    return json.loads(printed) if printed.startswith(("{", "[")) else []


def _fields(name: str, value: Any) -> Iterator[tuple[str, Entries]]:
    """Yield each field with its type. `[]` is an item of a list."""
    if value is not None and not name.endswith(" "):
        yield name, {"is": "number" if type(value) in (int, float) else type(value).__name__}
    if isinstance(value, list):
        for item in value:
            yield from _fields(f"{name}[]", item)
    elif isinstance(value, dict) and not name.endswith(_COUNTERS):
        for key, item in value.items():
            yield from _fields(f"{name}.{key}", item)


# The rest runs on the host while the lab is up.

_CLIENT: Final = """
import socket, sys, time
kept = [socket.create_connection(("10.80.0.3", 8080), 60)]
socket.getaddrinfo("web.default.svc.cluster.local.", 80, socket.AF_INET)
socket.socket().connect_ex(("10.80.0.3", 81))
with socket.create_connection(("10.80.0.3", 8080), 60) as asked:
    asked.sendall(b"\\n")
    while asked.recv(1000):
        pass
deadline = time.monotonic() + 60
while time.monotonic() < deadline and len(kept) < 2:
    try:
        kept.append(socket.create_connection(("10.80.255.2", 80), 1))
    except OSError:
        time.sleep(0.02)
print(flush=True)
sys.stdin.read()
"""


def _look(control: str) -> dict[str, Entries]:
    command = (*_JUNEAU, "lab", "exec", "client", "--", sys.executable, "-I", "-S", "-c", _CLIENT)
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as traffic:
        if traffic.stdout is None or not traffic.stdout.readline():
            raise LabFailed("the Pod's requests failed")
        fields: Entries = {}
        for words in _COMMANDS:
            fields |= _fields(f"juneau {words}: ", _printed(words))
        return {"json": fields} | asyncio.run(_ask(control))


async def _ask(control: str) -> dict[str, Entries]:
    routes: Entries = {}
    metrics: Entries = {}
    async with aiohttp.ClientSession("http://lab", connector=aiohttp.UnixConnector(control)) as session:
        for route in _ROUTES:
            async with session.get(route) as answer:
                if answer.ok:
                    routes[f"GET {route}"] = {"contentType": answer.content_type}
                    if answer.content_type == "application/json":
                        routes |= _fields(f"GET {route}: ", await answer.json())
                    elif route == "/metrics":
                        metrics |= _metrics(await answer.text())
    return {"routes": routes, "metrics": metrics}


def _metrics(text: str) -> Iterator[tuple[str, Entries]]:
    for family in text_string_to_metric_families(text):
        name = f"{family.name}_total" if family.type == "counter" else family.name
        yield name, {"is": family.type}
        if name not in _BY_CHANCE:
            yield from ((f"{name}{{{label}}}", {}) for sample in family.samples for label in sample.labels)


if __name__ == "__main__":
    Path(sys.argv[1]).write_text(json.dumps(_look(sys.argv[2])))
