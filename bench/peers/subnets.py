"""juneau with 1,000 Subnets in 100 VPCs, and three bindings in each."""

from __future__ import annotations

import tempfile
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from bench.handler import PORTS
from bench.model import Peer, Settings
from bench.peers.juneau import lab, pod
from bench.targets import MANY_SUBNETS

SUBNETS: Final = 1_000
_PER_VPC: Final = 10


@contextmanager
def many_subnets(settings: Settings) -> Iterator[Peer]:
    with tempfile.TemporaryDirectory() as directory:
        path = Path(directory) / "subnets.yaml"
        path.write_text(manifests(SUBNETS, per_vpc=_PER_VPC, pods={"client": SUBNETS // 2}))
        with lab(settings, path, ["bench.service:Bench"]) as up:
            yield pod(up, "client", settings, MANY_SUBNETS, PORTS, vip=vip(SUBNETS // 2))


def vip(number: int) -> str:
    return f"10.{number // 256}.{number % 256}.3"


def manifests(count: int, *, per_vpc: int, pods: Mapping[str, int]) -> str:
    """Return `count` Subnets with their Vpcs, and `pods`: the number of each Pod's Subnet, by its name."""
    kind = "apiVersion: juneau.loutres.me/v1alpha1\nkind: "
    vpcs = [f"{kind}Vpc\nmetadata: {{name: v{n}}}\n" for n in range(-(-count // per_vpc))]
    subnets = [
        f"{kind}Subnet\nmetadata: {{name: s{n}}}\n"
        f"spec: {{vpc: v{n // per_vpc}, cidr: 10.{n // 256}.{n % 256}.0/24}}\n"
        for n in range(count)
    ]
    clients = [
        f"apiVersion: v1\nkind: Pod\nmetadata:\n  name: {name}\n"
        f"  annotations: {{juneau.loutres.me/subnet: s{subnet}}}\n"
        "spec:\n  containers: [{name: idle, image: none, command: [sleep, infinity]}]\n"
        for name, subnet in pods.items()
    ]
    return "---\n".join([*vpcs, *subnets, *clients])
