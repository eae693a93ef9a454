"""`kubectl juneau` names the cause of a fault with one command, which has only what the user has said."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Final
from zipfile import ZipFile

import pytest

from e2e.cluster.client import Client
from tests.docs.doc_blocks import block
from tests.e2e import faults
from tests.e2e.faults import plugin
from tests.timing.waiting import wait_until

pytestmark = pytest.mark.cluster

_FAULTS: Final = {  # the Pod and the address whose call fails, the operator's command, the cause
    "backend missing": (
        "front payments.bank.example",
        "trace --from front --to payments.bank.example:80",
        "the selector app=legder of Service shop/payments matches no Pod",
    ),
    "wrong annotation": (
        "report 10.81.0.100:8080",
        "trace --from report --to 10.81.0.100:8080",
        "its annotation juneau.loutre.me/subnet is misspelt",
    ),
    "upstream DNS dead": (
        "front wiki.corp.example",
        "dns query wiki.corp.example --pod front",
        "no usable reply of upstream server 127.0.0.1:5301",
    ),
    "no route back": (
        "front 10.82.0.100:8080",
        "trace --from front --to ledger:8080",
        "no return route: RouteTable bank, which Subnet bank uses, has no route",
    ),
    "Service shared with others": (
        "front invoices",
        "dns query invoices --pod front",
        "shared with Vpc staging only, not with shop",
    ),
    "Service outside the VPC": (
        "front wishlist",
        "trace --from front --to wishlist:80",
        "belongs to Vpc default, but its Pods are in Vpc shop",
    ),
    "endpoint to nothing": (
        "front rates.bank.example",
        "trace --from front --to rates.bank.example:80",
        "Service default/rates does not exist",
    ),
    "wrong dnsPolicy": ("mailer cart", "dns query cart --pod mailer", "it has dnsPolicy: Default"),
}


@pytest.fixture(scope="module")
def shop(juneau: Client) -> Iterator[Client]:
    with faults.shop(juneau):
        yield juneau


def cause(cluster: Client, command: str) -> str:
    """Return the cause. There must be only one, although the cluster has many faults."""
    (problem,) = json.loads(plugin(cluster, f"{command} -o json", 1))["problems"]
    assert problem["advice"]
    return problem["cause"]


def call(cluster: Client, pod: str, host: str, seconds: float = 0.5) -> str:
    """Return the name of the Pod that answers, or the error of curl."""
    curl = ("env", "RES_OPTIONS=timeout:1 attempts:1", "curl", "-sSm", str(seconds), f"{host}/hostname")
    return cluster.kubectl("exec", f"-n={faults.NAMESPACE}", pod, "--", *curl, check=False)


def test_what_works_has_no_problem(shop: Client) -> None:
    wait_until(lambda: call(shop, "search", "cart", 10) == "cart")
    shown = plugin(shop, "trace --from search --to cart:80")
    assert "the overlay from" in shown
    assert "not tested" not in shown
    assert "cart.shop.svc.cluster.local" in plugin(shop, "dns log --vpc shop")
    assert "10.81.0.2:53" in plugin(shop, f"flows --node {shop.nodes[1].name}")


@pytest.mark.parametrize("fault", _FAULTS)
def test_a_call_fails(shop: Client, fault: str) -> None:
    symptom, command, expected = _FAULTS[fault]
    assert call(shop, *symptom.split()).startswith("curl: (")
    assert expected in cause(shop, command)


def test_a_wrong_namespace_gets_a_hint(shop: Client) -> None:
    assert "did you mean shop/ledger?" in plugin(shop, "describe pod bank/ledger", 1)
    assert "for Service shop/invoices, write invoices" in plugin(
        shop, "dns query invoices.bank --pod front", 1
    )


def test_subnet_full(shop: Client) -> None:
    assert "addresses of AllocationPool subnet-ip-jobs are in use" in cause(shop, "describe pod import")
    assert "Subnet jobs has no free address" in cause(shop, "describe subnet jobs")


def test_a_pod_is_not_taken_for_another_with_its_address(shop: Client) -> None:
    assert "overlaps with Pod shop/cart" in cause(shop, "trace --from front --to preview:8080")


@pytest.mark.parametrize(
    ("rule", "expected"), [("", "packets do not pass"), ("ip length > 1400", "but small ones do")]
)
def test_the_network_between_nodes_drops_packets(shop: Client, rule: str, expected: str) -> None:
    first, second = shop.nodes
    chain = f"chain in {{ type filter hook input priority 0; udp dport 14789 {rule} drop; }}"
    first.run("nft", f"table ip firewall {{ {chain}; }}")
    try:
        found = cause(shop, "trace --from front --to search:8080")
    finally:
        first.run("nft", "delete table ip firewall")
    assert expected in found
    assert f"from node {second.name} to node {first.name}" in found


def test_a_node_sends_from_another_address_than_its_own(shop: Client) -> None:
    first, second = shop.nodes
    path = "-o=jsonpath={.status.addresses[0].address}"
    route = shop.kubectl("get", "node", first.name, path), "dev", "eth0", "src", "192.0.2.99"
    second.run("ip", "address", "add", "192.0.2.99/32", "dev", "lo")
    try:
        second.run("ip", "route", "add", *route)
        found = cause(shop, "trace --from front --to search:8080")
    finally:
        second.run("ip", "address", "delete", "192.0.2.99/32", "dev", "lo")  # and with it the route
    assert f"to node {first.name}: it sends from 192.0.2.99, not from its InternalIP" in found


def test_the_example_of_the_document(shop: Client) -> None:
    command, *shown = block("docs/operate/troubleshooting.md", "example", "text").splitlines()
    printed = plugin(shop, command.removeprefix("$ kubectl juneau"), 1).splitlines()
    assert [line[:9] for line in printed] == [line[:9] for line in shown]  # addresses differ
    assert printed[-2:] == shown[-2:]


def test_context_and_its_namespace(shop: Client, tmp_path: Path) -> None:
    config = json.loads(shop.kubectl("config", "view", "--flatten", "--minify", "-o=json"))
    config["contexts"] = [
        {"name": "far", "context": config["contexts"][0]["context"] | {"namespace": "shop"}}
    ]
    (tmp_path / "config").write_text(json.dumps(config | {"current-context": ""}))
    shown = plugin(shop, "describe svc/invoices", options=f"--kubeconfig={tmp_path}/config --context far")
    assert "Vpc bank, staging" in shown


def test_daemon_down(shop: Client, tmp_path: Path) -> None:
    """Commands for all nodes report it, and still have the answers of the others."""
    first, second = (node.name for node in shop.nodes)
    expected = f"daemon on node {second} is not ready"
    with faults.daemon_down(shop):
        assert call(shop, "search", "cart").startswith("curl: (")
        assert expected in cause(shop, "dns query cart --pod search")
        drops, audit = plugin(shop, "drops", 1), plugin(shop, "audit", 1)
        plugin(shop, f"sysdump {tmp_path}/dump.zip")
    assert drops.startswith(f"node {first}\nWHERE")
    assert expected in drops
    for text in (expected, "legder", "loutre.me", "subnet-ip-jobs", "wishlist", "default/rates", "dnsPolicy"):
        assert text in audit
    with ZipFile(tmp_path / "dump.zip") as archive:
        files = {name: archive.read(name).decode() for name in archive.namelist()}
    assert f"nodes/{second}/drops.json" in files["errors.txt"]
    assert "plane" in files[f"nodes/{first}/drops.json"]
    assert "example.com/token" in files["objects/pods.json"]
    assert any(" INFO juneau." in text for text in files.values())
    assert [name for name, text in files.items() if faults.PASSWORD in text] == []
