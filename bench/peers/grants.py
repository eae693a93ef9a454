"""The compiled juneau with a DNS allowlist, `allowedDomains` and a flow log: each answer writes grants."""

from __future__ import annotations

import json
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path

import yaml

from bench import build
from bench.model import GRANTS, ROOT, Peer, Settings
from bench.netns import namespace
from bench.peers.dns import NEW_DOMAIN, NEW_NAMES
from bench.peers.juneau import lab, pod
from bench.peers.nameserver import node_nameserver
from juneau.lab.network import namespaces
from juneau.node.networking.netns import run_inside


def manifests() -> str:
    by_kind = {each["kind"]: each for each in yaml.safe_load_all((ROOT / "bench/gateway.yaml").read_text())}
    by_kind["Vpc"]["spec"] = {
        "flowLog": "DenialsAndEgress",
        "virtualServices": {"dns": {"allowFromGateways": True}},
    }
    by_kind["NATGateway"]["spec"]["allowedDomains"] = [f"*.{NEW_DOMAIN}"]
    return "\n---\n".join(map(json.dumps, by_kind.values()))


@contextmanager
def with_grants(settings: Settings) -> Iterator[Peer]:
    """Only the node's nameservers make grants, so the lab runs in a namespace with a stand-in for them."""
    package = build.package()
    with tempfile.TemporaryDirectory() as name, namespace("machine") as machine, ExitStack() as stack:
        file = Path(name, "lab.yaml")
        file.write_text(manifests())
        stack.enter_context(node_nameserver(machine, file.parent, {}, f"--{NEW_NAMES}", on=settings.client()))
        start = partial(stack.enter_context, lab(settings, file, [], package=package))
        peer = pod(run_inside(namespaces.path(machine), start), "client", settings, GRANTS, {"dns": 53})
        build.require_compiled(peer.server_pids())
        yield peer
