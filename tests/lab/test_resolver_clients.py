"""The resolvers of common C libraries and languages in a Pod, and `juneau dns`, with an upstream server that
sends wrong replies."""

from __future__ import annotations

import json
import re
import subprocess
import sys
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from typing import Any

import pytest

from tests.harness.measurements import measure
from tests.lab import faulty_dns_upstream
from tests.lab.dns_lab import HERE, compiled
from tests.lab.faulty_dns_upstream import FORGED, GOOD, MANY
from tests.lab.labcli import LabCli
from tests.manifests.manifest_text import service, subnet, vpc

pytestmark = pytest.mark.root

CLIENTS = HERE / "resolver_clients.py"
SEARCHES = ["default.svc.cluster.local", "svc.cluster.local", "cluster.local", "corp.example", "dev.example"]
WEB_IP = "10.96.7.7"
MUSL_ADDRESSES = 48
"""musl returns no more for one name. Over UDP without EDNS, it would get fewer."""
POD = {
    "apiVersion": "v1",
    "kind": "Pod",
    "metadata": {"name": "blue", "annotations": {"juneau.loutres.me/subnet": "blue"}},
    "spec": {
        "dnsPolicy": "None",
        "dnsConfig": {
            "nameservers": ["10.80.0.2"],
            "searches": SEARCHES,
            "options": [{"name": "ndots", "value": "5"}],
        },
        "containers": [{"name": "main", "image": "none"}],
    },
}
EXPECTED = {
    "web": WEB_IP,  # with the search list; it has no AAAA record
    "web.default": WEB_IP,
    "web.default.svc.cluster.local.": WEB_IP,
    "www.example": GOOD,  # after all search domains
    "none.default.svc.cluster.local.": "unknown",
    "none.other.": "unknown",
    "large.example.": " ".join(MANY),
    "wrong-id.example.": GOOD,
    "wrong-question.example.": GOOD,
    "other-port.example.": GOOD,
    "slow.example.": GOOD,
    "resets.example.": "failure",
    "only-lies.example.": "failure",
    "silent.example.": "failure",
}


@pytest.fixture(scope="module")
def shared(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LabCli]:
    lab = LabCli(tmp_path_factory.mktemp("clients"))
    with faulty_dns_upstream.running() as port:
        settings = f"{{dns: {{upstreams: ['127.0.0.1:{port}'], queryLog: true}}}}"
        objects = (
            vpc("blue", f"{{service: {{consume: true}}, virtualServices: {settings}}}"),
            subnet("blue", "blue"),
            service("web", f"{{clusterIP: {WEB_IP}, ports: [{{port: 80}}]}}", "blue"),
            json.dumps(POD),
        )
        lab.up("\n---\n".join(objects))
        yield lab
        lab.run("lab", "down")
    assert lab.leftovers() == []


@cache
def musl_uses_tcp() -> bool:
    (loader,) = Path("/lib").glob("ld-musl-*.so.1")
    said = subprocess.run([loader], capture_output=True, text=True, check=False).stderr
    (version,) = re.findall(r"Version (\d+)\.(\d+)\.(\d+)", said)
    return tuple(map(int, version)) >= (1, 2, 4)


@pytest.mark.slow
@pytest.mark.measures
def test_every_client_gets_the_right_answer(shared: LabCli, tmp_path: Path):
    clients = compiled(tmp_path)
    job = json.dumps([list(EXPECTED), clients])
    done = shared.in_pod("blue", sys.executable, str(CLIENTS), job)
    assert done.returncode == 0, done.stderr
    wrong = []
    for client, name, answer, seconds in json.loads(done.stdout):
        expected = EXPECTED[name]
        measure("resolver.failure" if expected == "failure" else "resolver.answer", seconds)
        if client == "resolved" and not name.endswith("."):
            continue
        if client == "getent" and expected == "failure":
            expected = "unknown"  # it does not say which
        if client == "musl" and not musl_uses_tcp() and name in ("large.example.", "resets.example."):
            # It takes what has come over UDP.
            assert set(answer.split()) < set(MANY)
            continue
        if client == "musl" and name == "large.example.":
            assert len(set(answer.split()) & set(MANY)) == len(answer.split()) == MUSL_ADDRESSES
            continue
        if answer != expected:
            wrong.append((client, name, answer[:60], len(answer.split()), seconds))
    assert wrong == []
    assert {"getent", "python", "resolved"} < clients.keys()
    cached = {row["name"]: row for row in shared.json("dns", "cache")["replies"] if row["type"] == "A"}
    for name in cached:
        assert FORGED not in shared.ok("dns", "query", name, "--pod", "blue")
    assert not {"silent.example.", "only-lies.example.", "resets.example."} & cached.keys()


# juneau dns


def test_dns_query_shows_the_source_of_the_answer(shared: LabCli):
    assert shared.ok("dns", "query", "web.default.svc.cluster.local", "--pod", "blue").splitlines()[1:] == [
        "; source: the cluster's Services and Pods",
        f"web.default.svc.cluster.local. 5       IN      A       {WEB_IP}",
    ]
    found: Any = shared.json("dns", "query", "www.example", "--subnet", "blue")
    assert found["answer"] == [
        {"name": "www.example.", "ttl": found["answer"][0]["ttl"], "type": "A", "data": GOOD}
    ]
    assert "upstream server 127.0.0.1:" in found["source"]
    done = shared.run("dns", "query", "www.example", "--pod", "none")
    assert (done.returncode, "no Pod none has an interface" in done.stderr) == (1, True)


def test_dns_cache_and_log(shared: LabCli):
    shared.ok("dns", "query", "www.example", "--pod", "blue")
    assert "www.example." in shared.ok("dns", "cache", "--vpc", "blue")
    assert "flushed" in shared.ok("dns", "cache", "--flush")
    assert shared.json("dns", "cache")["replies"] == []
    assert shared.json("dns", "log", "--vpc", "blue")[-1]["name"] == "www.example."
    done = shared.run("dns", "log", "--vpc", "default")
    assert (done.returncode, "queryLog: true" in done.stderr) == (1, True)
    with shared.start("dns", "log", "-f") as follower:
        assert follower.stdout.readline().startswith("TIME")
        shared.ok("dns", "query", "new.other", "--pod", "blue")
        assert any("new.other." in line for line in iter(follower.stdout.readline, ""))
        follower.terminate()
