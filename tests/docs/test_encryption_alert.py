"""The guide's alert for missing handshakes, evaluated by Prometheus' own engine."""

import json
import shutil
import subprocess

import pytest

from tests.docs.doc_blocks import block

CLUSTERS = {
    # For each daemon that Prometheus reaches: its node, and its peers with a handshake. None is `disabled`.
    "all are connected": ([("a", 2), ("b", 2), ("c", 2)], None),
    "the third node is down": ([("a", 1), ("b", 1)], None),
    "two Pods of a node are scraped during a handover": ([("a", 1), ("a", 1), ("b", 1)], None),
    "a rollout has not reached the third node": ([("a", 1), ("b", 1), ("c", None)], None),
    "no node encrypts": ([("a", None), ("b", None)], None),
    "the port of the third node is closed": ([("a", 1), ("b", 1), ("c", 0)], 0),
    "one of two nodes is cut off": ([("a", 0), ("b", 0)], 0),
    "one pair of nodes has no handshake": ([("a", 2), ("b", 2), ("c", 3), ("d", 3)], 2),
}


@pytest.mark.skipif(not shutil.which("promtool"), reason="no promtool (scripts/setup test)")
def test_it_fires_once_for_running_nodes_without_a_handshake_and_not_for_a_node_that_is_down(tmp_path):
    alert = block("docs/operate/encryption.md", "alert for handshakes", "promql")
    tests = []
    for name, (daemons, value) in CLUSTERS.items():
        series = []
        for pod, (node, peers) in enumerate(daemons):
            target = f'instance="{node}",pod="{pod}"'
            mode = "disabled" if peers is None else "optional"
            series += [
                {"series": f'juneau_encryption_mode{{{target},mode="{mode}"}}', "values": "1"},
                {"series": f"juneau_encryption_peers_with_handshake{{{target}}}", "values": str(peers or 0)},
            ]
        expected = [] if value is None else [{"labels": "{}", "value": value}]
        query = {"expr": alert, "eval_time": "0m", "exp_samples": expected}
        tests.append({"name": name, "interval": "1m", "input_series": series, "promql_expr_test": [query]})

    file = tmp_path / "alert.json"
    file.write_text(json.dumps({"tests": tests}))
    done = subprocess.run(["promtool", "test", "rules", file], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
