"""`kubectl juneau audit` quotes what a daemon has reported about its CNI plugin, while that matters."""

import io
import json
from zipfile import ZipFile

import pytest

from juneau.cli.kubectl import sysdump
from tests.cli.simulated_cluster import world

QUOTE = "node two has reported: its cause"


@pytest.mark.parametrize(
    ("reason", "is_ready", "causes", "warnings"),
    [
        ("CniBinDirWrong", False, [QUOTE], []),
        ("CniBinDirWrong", True, [], []),
        ("CniConfigurationRemoved", False, [QUOTE], []),
        ("CniConfigurationRemoved", True, [], [QUOTE]),
    ],
)
def test_an_event_of_a_node(reason, is_ready, causes, warnings, monkeypatch):
    monkeypatch.setattr(sysdump, "_archive_entries", lambda cluster: [("versions.txt", str)])
    dump = io.BytesIO()
    event = {"reason": reason, "message": "its cause", "involvedObject": {"name": "two"}}
    with world() as cluster:
        items = cluster.items
        cluster.items = lambda kind, *options: [event] if kind == "events" else items(kind, *options)
        if not is_ready:
            cluster.down.add("two")
        report = cluster.run("audit")
        sysdump.write_sysdump(cluster, dump)

    assert [finding["cause"] for finding in report.problems[:1]] == causes
    assert report.facts.get("warning", []) == warnings
    with ZipFile(dump) as archive:
        assert [finding["cause"] for finding in json.loads(archive.read("audit.json"))[:1]] == causes
