"""docs/operate/routers.md, with strict tenancy and wireguard-go at both ends."""

import os
import secrets
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.docs.doc_blocks import block
from tests.e2e import external_server, images
from tests.e2e.doc_commands import follow
from tests.e2e.objects import ours, pod, service
from tests.e2e.phases import Phase
from tests.timing.waiting import wait_until

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(1500)]
PHASE = Phase.STRICT_TENANCY

PAGE = "docs/operate/routers.md"
IMAGE = "localhost/wireguard:1"
SITES = {"ada": "11.0.1", "bob": "11.0.2"}
"""The network of each site's public address. They exist only behind the test cluster's router."""
HOST, WEB = "192.168.7.10", "10.80.0.9"
HELD = f"""
import socket, sys
link = socket.create_connection(("{HOST}", 80), 240)
print("connected", flush=True)
sys.stdin.readline()
link.sendall(b"GET /name HTTP/1.0\\r\\n\\r\\n")
print(link.makefile().read().split()[-1])
"""


def key_pair():
    private = subprocess.check_output(["wg", "genkey"], text=True).strip()
    return private, subprocess.check_output(["wg", "pubkey"], input=private, text=True).strip()


def start_site(cleanup, cluster, tenant, folder):
    """Start a site with a web server, and write the configuration of its router."""
    served = folder / tenant
    served.mkdir()
    (served / "name").write_text(f"{tenant}-site")
    (served / "large").write_bytes(bytes(2_000_000))
    site = cleanup.enter_context(external_server.server(cluster, served, name=tenant, network=SITES[tenant]))

    link = f"wg{secrets.token_hex(4)}"  # its control socket is in the machine's /run
    command = [*site.enter, "setpriv", "--pdeathsig", "TERM", "wireguard-go", "-f", link]
    cleanup.callback(cleanup.enter_context(subprocess.Popen(command)).terminate)
    wait_until(lambda: site.run("wg", "show", link, check=False).returncode == 0)

    site_private, site_public = key_pair()
    router_private, router_public = key_pair()
    script = f"""
        echo {site_private} | wg set {link} listen-port 51820 private-key /dev/stdin
        wg set {link} peer {router_public} allowed-ips 10.80.0.0/16,10.96.0.0/12
        ip address add {HOST}/24 dev {link}; ip link set {link} up; ip route add 10.80.0.0/16 dev {link}
        ip route add 10.96.0.0/12 dev {link}
    """
    site.run("sh", "-ec", script)

    text = block(PAGE, "wireguard", "ini").replace("SITE_ADDRESS", f"{SITES[tenant]}.10")
    text = text.replace("ROUTER_PRIVATE_KEY", router_private).replace("SITE_PUBLIC_KEY", site_public)
    (folder / f"{tenant}.conf").write_text(text)
    return site


@pytest.fixture(scope="module")
def sites(juneau, strict_tenancy, tmp_path_factory):
    juneau.load(images.tools_with(IMAGE, tmp_path_factory.mktemp("image"), "wireguard-go", "wg", "nft"))
    folder = tmp_path_factory.mktemp("sites")
    with ExitStack() as cleanup, pytest.MonkeyPatch.context() as patch:
        patch.setenv("IMAGE", IMAGE)
        patch.setenv("PATH", str(Path(sys.executable).parent), prepend=os.pathsep)  # for kubectl-juneau
        started = {tenant: start_site(cleanup, juneau, tenant, folder) for tenant in SITES}
        follow(juneau, "routes", PAGE)
        follow(juneau, "routers", PAGE, folder=folder)

        for tenant, node in zip(SITES, juneau.nodes, strict=True):
            juneau.apply(pod("web", node.name, tenant, address=WEB, hostname=tenant), service("web", tenant))
        for tenant in SITES:
            juneau.kubectl("wait", "--for=condition=Ready", f"-n={tenant}", "pod/web")
        yield started

    juneau.kubectl("delete", "vpcendpoint/ada-web", "dnsrecord/erp", "dnszone/corp", "--ignore-not-found")
    follow(juneau, "remove", PAGE)
    juneau.kubectl("delete", "namespace", "juneau-tenants")  # Helm keeps one that it has created
    for tenant in SITES:
        juneau.kubectl("wait", "--for=delete", f"vpc/{tenant}")


def from_pod(cluster, tenant, *arguments):
    command = "curl", "-sS", "--connect-timeout", "5", *arguments
    return cluster.kubectl("exec", "--quiet", f"-n={tenant}", "web", "--", *command, check=False).strip()


def from_site(site, url):
    return site.run("curl", "-sS", "--noproxy", "*", "-m", "20", url, check=False).stdout.strip()


@pytest.mark.parametrize("tenant", SITES)
def test_each_tenant_reaches_its_own_site_and_both_see_real_addresses(juneau, sites, tenant):
    wait_until(lambda: from_pod(juneau, tenant, f"{HOST}/name") == f"{tenant}-site")
    assert from_pod(juneau, tenant, f"{HOST}/client") == WEB
    assert from_pod(juneau, tenant, "-o/dev/null", "-w%{size_download}", f"{HOST}/large") == "2000000"
    assert from_site(sites[tenant], f"{WEB}:8080/hostname") == tenant
    assert from_site(sites[tenant], f"{WEB}:8080/clientip").startswith(f"{HOST}:")


def test_trace_shows_the_router_in_both_directions(juneau, sites):
    assert follow(juneau, "check", PAGE).count("the router Pod ada-edge/vpn-") == 2


def test_a_tenant_gets_neither_the_routers_subnet_nor_its_gateway(juneau, sites):
    with pytest.raises(RuntimeError, match="may not use Subnet ada-edge"):
        juneau.apply(pod("guest", juneau.nodes[0].name, "ada", subnet="ada-edge"))
    assert from_pod(juneau, "ada", f"{SITES['ada']}.10/name").startswith("curl: (28)")


def test_names_resolve_in_both_directions(juneau, sites):
    follow(juneau, "endpoint", PAGE)

    def address():
        return sites["ada"].run("dig", "+short", "@10.80.1.2", "web.ada.internal", check=False).stdout.strip()

    wait_until(lambda: address().startswith("10.80.255."))
    wait_until(lambda: from_site(sites["ada"], f"{address()}/hostname") == "ada")

    juneau.apply(ours("DNSZone", "corp", vpc="ada", domain="corp.example"))
    juneau.apply(ours("DNSRecord", "erp", zone="corp", name="erp", sources=[{"ip": HOST}]))
    wait_until(lambda: from_pod(juneau, "ada", "erp.corp.example/name") == "ada-site")


def test_one_more_rule_opens_the_cluster_ips_to_the_site(juneau, sites):
    address = sites["ada"].run("dig", "+short", "@10.80.1.2", "web.ada.svc.cluster.local").stdout.strip()
    assert "Connection timed out" in from_site(sites["ada"], f"{address}/hostname")

    rule = block(PAGE, "cluster-ips", "text")
    juneau.kubectl("exec", "-n=ada-edge", "deployment/vpn", "--", "nft", f"add rule ip site names {rule}")
    assert from_site(sites["ada"], f"{address}/hostname") == "ada"


def test_a_connection_survives_a_rollout_of_the_router(juneau, sites):
    kubectl = *juneau.enter, juneau.programs / "kubectl", f"--kubeconfig={juneau.kubeconfig}"
    command = [*kubectl, "exec", "-qi", "-n=ada", "web", "--", "python3", "-c", HELD]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as client:
        assert client.stdout.readline() == "connected\n"
        before = juneau.kubectl("get", "pods", "-n=ada-edge", "-o=name")
        subprocess.run([*kubectl, "rollout", "restart", "-n=ada-edge", "deployment/vpn"], check=True)
        juneau.kubectl("rollout", "status", "-n=ada-edge", "deployment/vpn")

        assert juneau.kubectl("get", "pods", "-n=ada-edge", "-o=name") != before
        assert client.communicate("\n")[0] == "ada-site\n"
    assert from_site(sites["ada"], f"{WEB}:8080/hostname") == "ada"
