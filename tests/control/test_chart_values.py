"""Helm refuses exactly the values with which the controller cannot start, and names them."""

from __future__ import annotations

import json
import random
import subprocess
from ipaddress import IPv4Network

import pytest

from juneau.control.api.cluster_settings import Installation
from juneau.control.controllers import process
from juneau.control.controllers.bootstrap import check_settings
from juneau.control.store.interface import Refused
from juneau.model.caller_addresses import check_pool
from juneau.model.tenant_trust import Tenancy
from tests.control.json_api import Client, JsonApi
from tests.docs.doc_blocks import ROOT

needs_helm = pytest.mark.api
DEFAULTS = {"podCIDR": "10.244.0.0/16", "serviceCIDR": "10.96.0.0/12", "callerPool": "240.0.0.0/6"}
ADDRESSES = ["0.0.0.0", "10.0.0.0", "10.96.0.0", "10.111.255.240", "10.244.0.0", "127.0.0.0", "224.0.0.0"]
ADDRESSES += ["10.256.0.0", "10.01.0.0", "100.64.0.0", "169.254.0.0"]
HOSTS = ["Logs.example.", "a..b", "a.1", "a/8", "127.1", "192.0.2.1", "192.0.2.1/24", "10.0.0.0/255.0.0.0"]
HOSTS += [
    "10.0.0.0/33",
    "[::]",
    "[::/0]",
    "[2001:DB8::/29]",
    "[2001:db8::/28]",
    "[1::2::3]",
    "[1:2:3:4:5:6:7]",
]
HOSTS += ["[1:2:3:4:5:6:7:8/128]", "[1:2:3:4::5:6:7:8]", "[::1/127]", "[::2/127]", "[::/129]", "[12345::]"]


def helm_error(values):
    command = [ROOT / "scripts/helm", "template", ROOT / "deploy/chart", "-n=juneau-system"]
    command += ["--kube-version=1.35.0", "--values=-"]
    done = subprocess.run(command, input=json.dumps(values), capture_output=True, text=True, check=False)
    return done.stderr if done.returncode else ""


async def controller_starts(values):
    values = DEFAULTS | values
    try:
        check_pool(IPv4Network(values["callerPool"]))
        installation = Installation(
            service_cidr=IPv4Network(values["serviceCIDR"]),
            pod_cidr=IPv4Network(values["podCIDR"]),
            extra_service_cidrs=[IPv4Network(text) for text in values.get("extraServiceCIDRs", ())],
            extra_pod_cidrs=[IPv4Network(text) for text in values.get("extraPodCIDRs", ())],
            tenancy=Tenancy(True, tuple(values.get("tenancy", {}).get("allowedServers", ()))),
        )
        await check_settings(installation)
    except (ValueError, Refused):
        return False
    return True


def servers(*entries):
    return {"tenancy": {"strict": True, "allowedServers": entries}}


def drawn_values():
    draw = random.Random(1)

    def cidr(address):
        return f"{address}/{draw.choice([8, 12, 16, 16, 28, 30])}"

    for address in ADDRESSES:
        yield {"podCIDR": cidr(address)}
        yield {"serviceCIDR": cidr(address), "podCIDR": draw.choice(["10.0.0.0/8", "10.244.0.8/30"])}
        yield {draw.choice(["extraServiceCIDRs", "extraPodCIDRs"]): [cidr(address)]}
    for class_e in ("240.0.0.0/4", "240.16.0.0/14", "255.255.0.0/16"):
        yield {"podCIDR": class_e}
    for host in HOSTS:
        yield servers(host + draw.choice(["", ":53", ":65535"]))


@needs_helm
def test_the_error_names_the_value_and_the_cause():
    for values, message in (
        ({"podCIDR": "10.244.0.1/16"}, "podCIDR: 10.244.0.1/16 has host bits set"),
        ({"podCIDR": "10.100.0.0/16"}, "podCIDR: 10.100.0.0/16 overlaps the Service CIDR 10.96.0.0/12"),
        ({"podCIDR": "127.0.0.0/16"}, "podCIDR: 127.0.0.0/16 overlaps 127.0.0.0/8"),
        ({"extraPodCIDRs": ["10.300.0.0/16"]}, "extraPodCIDRs: 10.300.0.0/16 is not a valid address or CIDR"),
        ({"callerPool": "241.0.0.0/6"}, "callerPool: 241.0.0.0/6 has host bits set"),
        (servers("logs:65536"), "tenancy.allowedServers: logs:65536 has a port outside 1 to 65535"),
        ({"clusterDomain": "a" * 64}, "has a label of more than 63 characters"),
        ({"node": {"startupTaint": "node.kubernetes.io/not-ready"}}, "belongs to Kubernetes"),
    ):
        assert message in helm_error(values)


@needs_helm
async def test_helm_and_the_controller_agree():
    for values in drawn_values():
        error = helm_error(values)
        assert await controller_starts(values) == (not error), (values, error)


async def test_without_helm_the_controller_exits_with_the_cause():
    installation = Installation(pod_cidr=IPv4Network("10.100.0.0/16"))
    with pytest.raises(Refused, match=r"--pod-cidr 10.100.0.0/16: .* overlaps the Service CIDR 10.96.0.0/12"):
        await process.run(Client(JsonApi()), installation, "juneau-system")
