"""`juneau tasks`, `juneau services` and the metrics show the hanging requests of a real worker."""

import socket
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.lab.real_worker import POD, real_worker
from tests.node.observe.scraped_metrics import scrape
from tests.servers import hanging_services as hanging
from tests.servers.hanging_services import KINDS, PAYLOAD, PORT, REQUEST, rows_at_marked_line
from tests.timing.waiting import wait_until

pytestmark = [pytest.mark.root, pytest.mark.slow]

PACKAGE = "hanging_services.py"


def test_each_kind_of_service_shows_its_line_also_after_its_client_has_left(tmp_path):
    (code := tmp_path / "code").mkdir()
    (file := code / PACKAGE).write_text(Path(hanging.__file__).read_text())
    kinds = {service_class().name: kind for service_class, kind in KINDS.items()}
    options = [f"--service={file}:{service_class.__name__}" for service_class in KINDS]

    with real_worker(tmp_path, *options) as worker, ExitStack() as sockets:
        lab = worker.lab

        def waiting():
            rows = lab.json("tasks", PACKAGE, "--vpc=shop")
            return {name: row for name in kinds for row in rows_at_marked_line(rows, name)}

        for name in kinds:
            kind = socket.SOCK_DGRAM if name == "datagrams" else socket.SOCK_STREAM
            sock = sockets.enter_context(worker.pod_socket(kind))
            sock.connect((worker.address_of(f"{name}.juneau"), PORT))
            sock.send(REQUEST)

        rows = wait_until(lambda: (found := waiting()).keys() == kinds.keys() and found)
        for name, row in rows.items():
            assert (row["package"], row["service"], row["kind"]) == (str(file), name, kinds[name])
            assert [(each["pod"], each["count"]) for each in row["clients"]] == [(POD, 1)]

        ages = [row["ageSeconds"] for row in lab.json("tasks")]
        assert ages == sorted(ages, reverse=True)
        text = lab.ok("tasks")
        assert "1 handler of lock in VPC shop, for " in text
        assert f"s, from {POD} (1)\n    {file}:{hanging.line_of('lock')} in Lock.handle_tcp\n" in text
        assert PAYLOAD not in text

        listed = {row["service"]: row for row in lab.json("services", "--vpc=shop")}
        assert {name: listed[name]["inProgress"] for name in kinds} == dict.fromkeys(kinds, 1)
        assert listed["lock"]["oldestSeconds"] >= rows["lock"]["ageSeconds"] > 0
        assert (listed["dns"]["inProgress"], listed["dns"]["oldestSeconds"]) == (0, 0)

        metrics = scrape(lab)
        assert 'juneau_service_in_progress{vpc="shop",service="wsgi"} 1\n' in metrics
        assert 'juneau_service_oldest_in_progress_seconds{vpc="shop",service="dns"} 0\n' in metrics

        # Quart cancels a request whose client has left.
        sockets.close()
        wait_until(lambda: lab.json("services", "asgi", "--vpc=shop")[0]["connections"] == 0)
        wait_until(lambda: waiting().keys() == kinds.keys() - {"own-hypercorn"})

        unknown = lab.run("tasks", "other.py")
        assert unknown.returncode == 1
        assert "this node has no package other.py (it has " in unknown.stderr
