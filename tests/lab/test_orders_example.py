"""examples/orders serves 100 VPCs in a lab from one pool of a real PostgreSQL."""

from contextlib import ExitStack

import pytest

from tests.docs.doc_blocks import ROOT
from tests.lab.isolated_host import isolated_host
from tests.lab.labcli import pod
from tests.lab.postgres_pod import database as database
from tests.manifests.manifest_text import subnet, vpc
from tests.timing.waiting import wait_until

EXAMPLE = ROOT / "examples/orders/orders.py"
VPCS = [f"v{number:02}" for number in range(100)]
ASK = "bash", "-c", "cat </dev/tcp/orders.juneau/7000"


def test_it_has_under_80_lines():
    assert len(EXAMPLE.read_text().splitlines()) < 80


def ask_at_once(lab, names):
    with ExitStack() as running:
        clients = [running.enter_context(lab.start_in_pod(name, *ASK)) for name in names]
        return [client.communicate(timeout=120)[0].strip() for client in clients]


@pytest.mark.root
@pytest.mark.slow
@pytest.mark.timeout(600)
def test_it_survives_the_first_vpc_and_a_restart_of_the_database(tmp_path, database):
    first, *others = VPCS
    tenant = {name: f"---\n{vpc(name)}---\n{subnet(name, name)}{pod(name, name)}" for name in VPCS}

    with isolated_host(tmp_path) as lab:
        # The pool is opened for the first VPC, and perhaps before the database is ready.
        lab.up(database + tenant[first], "--service", f"{EXAMPLE}:Orders")
        assert wait_until(lambda: lab.in_pod(first, *ASK).stdout) == "1\n"

        lab.ok("apply", "-f", lab.write("".join(tenant[name] for name in others), "others.yaml"))
        wait_until(lambda: [row["phase"] for row in lab.status()["pods"]].count("Running") == 101)
        assert ask_at_once(lab, VPCS) == ["2"] + ["1"] * 99

        lab.ok("delete", "-f", lab.write(tenant[first], "first.yaml"))
        assert ask_at_once(lab, others) == ["2"] * 99

        lab.ok("delete", "pod", "postgres", "-n", "data")
        assert ask_at_once(lab, others[:1]) == ["error: try again later"]

        lab.ok("apply", "-f", lab.write(database, "database.yaml"))
        wait_until(lambda: ask_at_once(lab, others[:1]) == ["3"])
        assert ask_at_once(lab, others) == ["4"] + ["3"] * 98
        assert lab.status()["workers"][0]["events"] == {}, "the worker was never restarted"
