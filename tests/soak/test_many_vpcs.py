"""A Flask and a FastAPI application each answer in 200 VPCs of one node, while other VPCs come and go."""

from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.lab.labcli import LabCli, pod, resident

pytestmark = [pytest.mark.soak, pytest.mark.root, pytest.mark.timeout(900)]

VPCS, REQUESTS, ROUNDS = 200, 5, 3
VPC = """---
{{apiVersion: juneau.loutres.me/v1alpha1, kind: Vpc, metadata: {{name: {name}}}}}
---
apiVersion: juneau.loutres.me/v1alpha1
kind: Subnet
metadata: {{name: {name}}}
spec: {{vpc: {name}, cidr: 10.80.0.0/24}}
"""


def tenants(names):
    return "".join(VPC.format(name=name) + pod(name, name) for name in names)


def ask(lab, name):
    urls = (f"http://10.80.0.{offset}:8000/?[1-{REQUESTS}]" for offset in (4, 5))
    answers = lab.in_pod(name, "curl", "-s", "--max-time", "120", "-Z", "--parallel-immediate", *urls).stdout
    return answers.count("flask"), answers.count("fastapi")


def test_applications_answer_in_200_vpcs_while_others_come_and_go(tmp_path, figure):
    lab, names = LabCli(tmp_path), [f"v{number}" for number in range(VPCS)]
    source = Path(__file__).with_name("applications.py")
    lab.up(tenants(names), "--timeout=10m", f"--service={source}:flask", f"--service={source}:fastapi")
    try:
        for number in range(ROUNDS):
            passing = [f"passing{number}-{each}" for each in range(10)]
            manifest = lab.write(tenants(passing), "passing.yaml")
            with ThreadPoolExecutor(50) as pool:
                answers = pool.map(lambda name: ask(lab, name), names)
                lab.ok("apply", "-f", manifest)
                lab.ok("wait", "pod", passing[-1])
                assert ask(lab, passing[-1]) == (REQUESTS, REQUESTS)
                lab.ok("delete", "-f", manifest)
                assert list(answers) == [(REQUESTS, REQUESTS)] * VPCS
        [worker] = lab.status()["workers"]
        assert not worker["events"].get("worker.restarts")
        figure(f"one worker with both applications in {VPCS} VPCs: {resident(worker['pid']) >> 20} MiB")
    finally:
        lab.run("lab", "down")
