"""The webhooks' responses with a stale informer cache, their configuration, and certificate rotation."""

from __future__ import annotations

import asyncio
import base64
import json
import ssl
import time
from collections.abc import AsyncIterator
from datetime import datetime, timedelta
from itertools import product
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest
import yaml

from juneau.base import certificates
from juneau.base.certificates import hosts_of
from juneau.control.api.admission import RULES
from juneau.control.api.graph.references import PROTECTED
from juneau.control.api.resources import (
    BY_KIND,
    CustomResource,
    NetworkInterface,
    NetworkInterfaceSpec,
    ObjectMeta,
    Pod,
    PodReference,
    Subnet,
    Vpc,
)
from juneau.control.store.interface import Unavailable
from juneau.control.webhooks import certificate_rotation
from juneau.control.webhooks.certificate_rotation import CertificateRotation
from tests.control.json_api import Client, JsonApi
from tests.control.stale_webhooks import Webhooks
from tests.manifests.manifest_text import endpoint, pod, service, subnet, vpc
from tests.node.observe.scraped_metrics import total
from tests.timing.waiting import until

NAMESPACE = "apiVersion: v1\nkind: Namespace\nmetadata: {name: shop, labels: {juneau.loutres.me/subnet: a}}\n"
ALLOWED = {"allowed": True, "uid": "7", "patch": "", "patchType": ""}
"""Without a warning."""
POOL = "{endpointPool: {cidrs: [10.80.255.0/28]}}"


@pytest.fixture
async def webhooks() -> AsyncIterator[Webhooks]:
    return Webhooks()


async def test_a_stale_cache_refuses_no_valid_change(webhooks: Webhooks):
    """Objects of one manifest come within milliseconds."""
    await webhooks.create(vpc("blue", POOL), subnet("a", "blue"))
    for new in (subnet("b", "blue", "10.80.1.0/24"), endpoint("e", "blue"), pod("p", "a")):
        assert await webhooks.ask(new, mutates=True) | {"patch": "", "patchType": ""} == ALLOWED
    await webhooks.store.delete(Subnet, "a")
    assert (await webhooks.ask(subnet("b", "blue")))["allowed"]
    response = await webhooks.ask(subnet("b", "green"))
    message = "Subnet b: spec.vpc: there is no Vpc green, so it waits (create it, or name another: blue)"
    assert (response["allowed"], response["warnings"]) == (True, [message])


async def test_a_deleted_user_in_the_cache_does_not_block_a_deletion(webhooks: Webhooks):
    await webhooks.create(vpc("blue"), subnet("a", "blue"), pod("p", "a"))
    running = asyncio.create_task(webhooks.informer.run())
    await webhooks.informer.wait_synced()
    running.cancel()
    old = (await webhooks.store.get(Subnet, "a")).to_json()
    response = await webhooks.ask(old=old)
    assert response["status"]["message"] == "Subnet a: used by Pod default/p (delete what uses it first)"
    await webhooks.store.delete(Pod, "p", "default")
    assert (await webhooks.ask(old=old))["allowed"]


async def test_an_interface_is_collected_when_its_pod_is_gone(webhooks: Webhooks):
    """Also if the informer cache is stale, and if there is a new Pod with the same name."""
    await webhooks.create(vpc("blue"), subnet("a", "blue"), pod("p", "a"))
    running = asyncio.create_task(webhooks.informer.run())
    await webhooks.informer.wait_synced()
    running.cancel()
    uid = (await webhooks.store.get(Pod, "p", "default")).metadata.uid

    def interface(uid: str) -> dict[str, Any]:
        reference = PodReference(name="p", uid=uid, interface="eth0")
        metadata = ObjectMeta(name="p.eth0", namespace="default")
        spec = NetworkInterfaceSpec(pod_ref=reference, subnet="a")
        return NetworkInterface(metadata=metadata, spec=spec).to_json()

    response = await webhooks.ask(old=interface(uid))
    assert "p.eth0 stays until Pod default/p has ended" in response["status"]["message"]
    assert (await webhooks.ask(old=interface("earlier")))["allowed"]
    await webhooks.store.delete(Pod, "p", "default")
    assert (await webhooks.ask(old=interface(uid)))["allowed"]


async def test_a_new_object_is_completed(webhooks: Webhooks):
    assert await webhooks.changes(vpc("blue", POOL.replace("255.0", "255.7"))) == {
        "/metadata/finalizers": ["juneau.loutres.me/in-use"],
        "/spec/endpointPool/cidrs": ["10.80.255.0/28"],
    }


async def test_host_bits_are_cleared_with_a_warning(webhooks: Webhooks):
    new = vpc("blue", "{endpointPool: {cidrs: [10.80.254.0/28, 10.80.255.7/28]}}")
    response = await webhooks.ask(new, mutates=True)
    cause = "10.80.255.7/28 is stored as 10.80.255.0/28"
    assert response["warnings"] == [f"Vpc blue: spec.endpointPool.cidrs.1: {cause}"]
    assert "warnings" not in await webhooks.ask(new.replace("255.7", "255.0"), mutates=True)


async def test_a_pod_joins_the_subnet_of_its_namespace_unless_it_names_another(webhooks: Webhooks):
    await webhooks.create(vpc("blue"), subnet("a", "blue"), subnet("b", "blue", "10.80.1.0/24"), NAMESPACE)
    new = pod("p").replace("name: p,", "generateName: p-, namespace: shop,")
    changes = await webhooks.changes(new)
    assert changes["/metadata/annotations/juneau.loutres.me~1subnet"] == "a"
    assert changes["/spec/dnsConfig"]["nameservers"] == ["10.80.0.2"]
    changes = await webhooks.changes(pod("p", "b").replace("name: p,", "name: p, namespace: shop,"))
    assert not any("annotations" in path for path in changes)
    assert changes["/spec/dnsConfig"]["nameservers"] == ["10.80.1.2"]
    host = pod("p", spec="{hostNetwork: true}").replace("name: p,", "name: p, namespace: shop,")
    assert await webhooks.changes(host) == {}


PROBED = """{containers: [{
  name: web,
  ports: [{name: http, containerPort: 8080}],
  livenessProbe: {httpGet: {port: http, path: /live}},
  readinessProbe: {grpc: {port: 9090}},
  startupProbe: {tcpSocket: {host: 192.0.2.1, port: 443}},
  lifecycle: {postStart: {httpGet: {port: 8080}}, preStop: {exec: {command: [sync]}}}}]}"""
ANNOTATION = "juneau.loutres.me/probe-ports"


async def number(webhooks: Webhooks, name: str, vpc_id: int) -> None:
    found = await webhooks.store.get(Vpc, name)
    status = found.status.model_copy(update={"vpc_id": vpc_id})
    await webhooks.store.update_status(found.model_copy(update={"status": status}))


async def test_probes_and_hooks_get_ports_that_no_other_vpc_uses(webhooks: Webhooks):
    await webhooks.create(vpc("blue"), subnet("a", "blue"))
    asked = asyncio.create_task(webhooks.changes(pod("p", "a", spec=PROBED)))
    await asyncio.sleep(0.1)  # the Vpc is new: the webhook waits until it has an id
    await number(webhooks, "blue", 1007)
    changes = await asked
    assert changes[f"/metadata/annotations/{ANNOTATION.replace('/', '~1')}"] == "20070=8080,20071=9090"
    web = changes["/spec/containers"][0]
    assert web["livenessProbe"] == {"httpGet": {"port": 20070, "path": "/live"}}
    assert web["readinessProbe"] == {"grpc": {"port": 20071}}
    assert web["startupProbe"] == {"tcpSocket": {"host": "192.0.2.1", "port": 443}}, "it is not for the Pod"
    assert web["lifecycle"]["postStart"] == {"httpGet": {"port": 20070}}
    assert web["ports"] == [{"name": "http", "containerPort": 8080}]


async def test_a_manifest_may_be_a_copy_of_a_running_pod(webhooks: Webhooks):
    await webhooks.create(vpc("blue"), subnet("a", "blue"))
    await number(webhooks, "blue", 8)
    copy = pod("p", "a", spec="{containers: [{name: web, livenessProbe: {tcpSocket: {port: 20070}}}]}")
    copy = copy.replace("annotations: {", f"annotations: {{{ANNOTATION}: 20070=8080, ")
    changes = await webhooks.changes(copy)
    assert changes[f"/metadata/annotations/{ANNOTATION.replace('/', '~1')}"] == "20080=8080"
    assert changes["/spec/containers"][0]["livenessProbe"] == {"tcpSocket": {"port": 20080}}


async def test_containers_that_others_add_later_get_ports_too(webhooks: Webhooks):
    """The API server then reinvokes the webhook."""
    await webhooks.create(vpc("blue"), subnet("a", "blue"))
    await number(webhooks, "blue", 7)
    first = yaml.safe_load(pod("p", "a", spec=PROBED))
    first["spec"]["containers"] = (await webhooks.changes(pod("p", "a", spec=PROBED)))["/spec/containers"]
    first["spec"]["containers"].insert(0, {"name": "mesh", "readinessProbe": {"httpGet": {"port": 15021}}})
    first["metadata"]["annotations"][ANNOTATION] = "20070=8080,20071=9090"
    changes = await webhooks.changes(yaml.safe_dump(first))
    ports = changes[f"/metadata/annotations/{ANNOTATION.replace('/', '~1')}"]
    assert ports == "20070=15021,20071=8080,20072=9090"
    mesh, web = changes["/spec/containers"]
    assert (mesh["readinessProbe"]["httpGet"], web["livenessProbe"]["httpGet"]["port"]) == (
        {"port": 20070},
        20071,
    )


async def test_users_cannot_choose_probe_ports(webhooks: Webhooks):
    await webhooks.create(vpc("blue"), subnet("a", "blue"))
    chosen = pod("p", "a").replace("annotations: {", f"annotations: {{{ANNOTATION}: 20080=80, ")
    assert (await webhooks.changes(chosen))[f"/metadata/annotations/{ANNOTATION.replace('/', '~1')}"] == ""


async def test_applying_the_manifest_of_a_running_pod_again_changes_nothing(webhooks: Webhooks):
    """Kubernetes does not allow other ports in its probes."""
    await webhooks.create(vpc("blue"), subnet("a", "blue"))
    await number(webhooks, "blue", 7)
    original = yaml.safe_load(pod("p", "a", spec=PROBED))
    running = yaml.safe_load(pod("p", "a", spec=PROBED))
    running["spec"]["containers"] = (await webhooks.changes(pod("p", "a", spec=PROBED)))["/spec/containers"]
    running["metadata"]["annotations"][ANNOTATION] = "20070=8080,20071=9090"
    for again in (original, running):
        response = await webhooks.ask(yaml.safe_dump(again), running, mutates=True)
        assert response["allowed"], response
        patch = json.loads(base64.b64decode(response["patch"]))
        wanted = [running["spec"]["containers"], "20070=8080,20071=9090"] if again is original else []
        assert [change["value"] for change in reversed(patch)] == wanted


async def test_probes_can_name_ten_ports(webhooks: Webhooks):
    await webhooks.create(vpc("blue"), subnet("a", "blue"))
    calls = [f"{{name: c{n}, livenessProbe: {{tcpSocket: {{port: {n}}}}}}}" for n in range(1, 12)]
    response = await webhooks.ask(pod("p", "a", spec=f"{{containers: [{', '.join(calls)}]}}"), mutates=True)
    problem = "probes and hooks name 11 ports, and at most 10 are possible (use exec for some of them)"
    assert response["status"]["message"] == f"Pod default/p: {problem}"


async def test_a_pod_is_refused_while_its_namespace_cannot_be_read(
    webhooks: Webhooks, monkeypatch: pytest.MonkeyPatch
):
    """Without the annotation, it would run outside of its Subnet."""

    async def get(*_: Any) -> Any:
        raise Unavailable("the API server is away")

    monkeypatch.setattr(webhooks.store, "get", get)
    response = await webhooks.ask(pod("p"), mutates=True)
    assert (response["allowed"], response["status"]["message"]) == (False, "the API server is away")


async def test_a_service_belongs_to_the_vpc_of_its_namespace(webhooks: Webhooks):
    """Otherwise kube-proxy would send requests to whoever has the Pods' addresses outside."""
    await webhooks.create(vpc("blue"), subnet("a", "blue"), NAMESPACE)
    label, own = {"service.kubernetes.io/service-proxy-name": "juneau"}, "juneau.loutres.me/vpc"

    async def changes(namespace: str, name: str = "s", **annotations: str) -> dict[str, Any]:
        new = yaml.safe_load(service(name))
        new["metadata"] |= {"namespace": namespace, "annotations": annotations}
        return await webhooks.changes(json.dumps(new))

    assert await changes("shop") == {
        "/metadata/annotations/juneau.loutres.me~1vpc": "blue",
        "/metadata/labels": label | {"juneau.loutres.me/in-vpc": "blue"},
    }
    assert await changes("shop", **{own: "default"}) == {}
    assert await changes("other") == {}
    await webhooks.create(NAMESPACE.replace("name: shop", "name: default"))
    assert "/metadata/labels" in await changes("default")
    assert await changes("default", "kubernetes") == {}, "the cluster needs it"


async def test_kube_proxy_ignores_the_services_of_a_vpc(webhooks: Webhooks):
    """Only as long as they belong to it: the label goes when the annotation goes."""
    path, ours = "/metadata/labels", {"service.kubernetes.io/service-proxy-name": "juneau"}
    ours["juneau.loutres.me/in-vpc"] = "blue"
    await webhooks.create(vpc("default"), vpc("blue"))
    assert await webhooks.changes(service("s", vpc="blue")) == {path: ours}
    assert await webhooks.changes(service("s")) == {}
    left = yaml.safe_load(service("s"))
    left["metadata"]["labels"] = ours | {"app": "s"}
    response = await webhooks.ask(json.dumps(left), mutates=True)
    changes = sorted(json.loads(base64.b64decode(response["patch"])), key=str)
    assert changes == [{"op": "remove", "path": f"{path}/{key.replace('/', '~1')}"} for key in sorted(ours)]


async def test_what_the_api_server_will_refuse_itself_is_left_to_it(webhooks: Webhooks):
    wrong = subnet("a", "blue", "10.80.0.0")
    assert await webhooks.changes(wrong) == {}
    assert "not an IPv4 CIDR" in (await webhooks.ask(wrong))["status"]["message"]


def test_the_webhooks_cover_every_kind_that_has_rules():
    documents = yaml.safe_load_all(
        (Path(__file__).parents[2] / "deploy/chart/templates/webhooks.yaml").read_text()
    )
    mutating, validating = (
        {
            (operation, plural)
            for webhook in document["webhooks"]
            for rule in webhook["rules"]
            for operation in rule["operations"]
            for plural in rule["resources"]
        }
        for document in documents
    )
    protected = {kind.plural for kind in PROTECTED}
    mutated = {"namespaces", "services", *protected}
    assert mutating == {("CREATE", "pods"), ("UPDATE", "pods")} | {
        (o, p) for o in ("CREATE", "UPDATE") for p in mutated
    }
    with_rules = {BY_KIND[kind].plural for kind in RULES}
    deleted = {
        "allocationclaims",
        "namespaces",  # only for a warning
        "networkendpoints",
        "networkinterfaces",
        "servicenatattachments",
        *protected,
    }
    assert validating == {("DELETE", plural) for plural in deleted} | {
        (operation, plural)
        for operation in ("CREATE", "UPDATE")
        for plural in {*with_rules, "daemonsets", "ingresses", "networkpolicies"}
    }
    assert all(issubclass(kind, CustomResource) for kind in PROTECTED)


# Certificates

SECRET = "/api/v1/namespaces/juneau-system/secrets/juneau-webhook"
CONFIGURATION = "/apis/admissionregistration.k8s.io/v1/{}webhookconfigurations/juneau"


def installed() -> JsonApi:
    api = JsonApi()
    api.handle("POST", SECRET.rpartition("/")[0], {"metadata": {"name": "juneau-webhook"}})
    for kind in ("mutating", "validating"):
        found = {"metadata": {"name": "juneau"}, "webhooks": [{"clientConfig": {}}, {"clientConfig": {}}]}
        api.handle("POST", CONFIGURATION.format(kind).rpartition("/")[0], found)
    return api


async def test_connections_work_at_every_moment_of_a_rotation(monkeypatch: pytest.MonkeyPatch):
    """Two replicas share a certificate.

    They read the Secret alternately, and each of them replaces it once.
    """
    api, seen = installed(), set()
    replicas = [CertificateRotation(Client(api), "juneau-system", ["127.0.0.1"]) for _ in range(2)]
    for replica in replicas:
        await replica.start()
    servers = [
        await asyncio.start_server(lambda _, writer: writer.close(), "127.0.0.1", 0, ssl=replica.context)
        for replica in replicas
    ]

    def trusted() -> ssl.SSLContext:
        bundles = {
            base64.b64decode(webhook["clientConfig"]["caBundle"]).decode()
            for kind in ("mutating", "validating")
            for webhook in api.objects[CONFIGURATION.format(kind)]["webhooks"]
        }
        (bundle,) = bundles
        assert bundle.count("BEGIN") <= 2
        return ssl.create_default_context(cadata=bundle)

    for look in range(10):
        before = trusted()  # an API server may be one check behind
        monkeypatch.setattr(certificate_rotation, "_RENEW", 2 if look in (0, 5) else 0)
        await replicas[look % 2]._attempt()
        for context, server in product((before, trusted()), servers):
            _, writer = await asyncio.open_connection(*server.sockets[0].getsockname(), ssl=context)
            seen.add(writer.get_extra_info("ssl_object").getpeercert(binary_form=True))
            writer.close()
            await writer.wait_closed()
    assert len(seen) == 3
    for server in servers:
        server.close()


async def test_a_running_replica_replaces_its_certificate(monkeypatch: pytest.MonkeyPatch):
    replica = CertificateRotation(Client(installed()), "juneau-system", ["127.0.0.1"], check_s=0.01)
    await replica.start()
    first = replica._served
    running = asyncio.create_task(replica.run())
    async with asyncio.timeout(60):
        monkeypatch.setattr(certificate_rotation, "_RENEW", 2)
        await until(lambda: replica._seen != first)
        monkeypatch.setattr(certificate_rotation, "_RENEW", 0)
        await until(lambda: replica._served != first)
    running.cancel()


def issued(hours: int) -> dict[str, bytes]:
    """Return the Secret's data from a replica whose clock is ahead by so much."""

    class Clock(datetime):
        @classmethod
        def now(cls, tz: Any = None) -> Any:
            return datetime.now(tz) + timedelta(hours=hours)

    with patch.object(certificates, "datetime", Clock):
        authority = certificates.CertificateAuthority("juneau webhooks", timedelta(days=90))
        chain, key = authority.issue("juneau-webhook", ["127.0.0.1"])
    return {"ca.crt": authority.certificate, "tls.crt": chain, "tls.key": key}


DAMAGES = {
    "not valid yet": lambda data: issued(8),
    "expired": lambda data: issued(-2400),
    "emptied": lambda data: {},
    **{f"no {key}": lambda data, key=key: {k: v for k, v in data.items() if k != key} for key in issued(0)},
    **{f"text in {key}": lambda data, key=key: data | {key: b"text"} for key in issued(0)},
    **{f"another {key}": lambda data, key=key: data | {key: issued(0)[key]} for key in issued(0)},
    "only caBundle": lambda data: data,
}


@pytest.mark.parametrize("damage", DAMAGES)
async def test_a_damaged_certificate_and_ca_bundle_are_replaced(damage: str):
    api = installed()
    replica = CertificateRotation(Client(api), "juneau-system", ["127.0.0.1"])
    await replica.start()
    secret, hook = api.objects[SECRET], api.objects[CONFIGURATION.format("mutating")]["webhooks"][0]
    data = DAMAGES[damage]({key: base64.b64decode(value) for key, value in secret["data"].items()})
    secret["data"] = {key: base64.b64encode(value).decode() for key, value in data.items()}
    del hook["clientConfig"]["caBundle"]
    server = await asyncio.start_server(lambda _, writer: writer.close(), "127.0.0.1", 0, ssl=replica.context)
    for _ in range(3):  # it serves a new certificate from the second read on
        await replica._attempt()
        bundle = api.objects[CONFIGURATION.format("mutating")]["webhooks"][0]["clientConfig"]["caBundle"]
        trusted = ssl.create_default_context(cadata=base64.b64decode(bundle).decode())
        _, writer = await asyncio.open_connection(*server.sockets[0].getsockname(), ssl=trusted)
        writer.close()
        await writer.wait_closed()
    assert replica._served.chain == base64.b64decode(api.objects[SECRET]["data"]["tls.crt"])
    server.close()


async def test_a_metric_has_the_expiry_of_the_certificate():
    replica = CertificateRotation(
        Client(installed()), "juneau-system", ["127.0.0.1"], lifetime=timedelta(hours=1)
    )
    await replica.start()
    end = total(replica.metrics(), "webhook_cert_expiry_timestamp_seconds")
    assert end - time.time() == pytest.approx(3600, abs=60)


async def test_replicas_with_different_names_share_a_certificate():
    """For example one in the cluster, and one outside that somebody tries."""
    api = installed()
    for host in ("juneau-webhook.juneau-system.svc", "192.0.2.1", "juneau-webhook.juneau-system.svc"):
        await CertificateRotation(Client(api), "juneau-system", [host]).start()
        chain = base64.b64decode(api.objects[SECRET]["data"]["tls.crt"])
        assert host in hosts_of(chain)
    assert len(hosts_of(chain)) == 2
