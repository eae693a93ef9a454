"""A new Pod's `no_proxy` has the addresses of third-party services."""

from __future__ import annotations

from dataclasses import replace
from ipaddress import IPv4Address

from juneau.control import manifest_reader
from juneau.control.api.cluster_settings import Installation
from juneau.control.api.graph.object_index import Objects
from juneau.control.api.mutation.keep_injected_fields import keep_additions
from juneau.control.api.mutation.pod_subnet_and_dns import mutate_pod
from juneau.model.addressing import InstalledService
from juneau.services.built_in.proxy.service import ProxyService
from juneau.worker.members import claim_of
from tests.manifests.manifest_text import pod, subnet, vpc

PLAIN = Installation([InstalledService("dns", 2), claim_of(ProxyService())])
EXTENDED = replace(
    PLAIN,
    services=[*PLAIN.services, InstalledService("broker", 9), InstalledService("off", 8)],
    link_local={"broker": IPv4Address("169.254.200.1"), "off": IPv4Address("169.254.200.2")},
)


def test_they_are_added_and_kept_when_the_manifest_is_applied_again_with_other_services():
    settings = "{virtualServices: {proxy: {enabled: true, allow: [api.example]}, 'off': {enabled: false}}}"
    texts = vpc("blue", settings), subnet("a", "blue"), pod("p", "a", spec="{containers: [{name: web}]}")
    *networks, written = (each.resource for each in manifest_reader.parse("---\n".join(texts)))
    objects = Objects()
    for each in networks:
        objects.put(each)
    plain, extended = (mutate_pod(objects, written, each) for each in (PLAIN, EXTENDED))
    before, after = ({each.name: each.value for each in p.spec.containers[0].env} for p in (plain, extended))
    assert after["no_proxy"] == after["NO_PROXY"] == f"{before['no_proxy']},10.80.0.9,169.254.200.1"
    assert keep_additions(objects, written, plain, EXTENDED).spec == plain.spec
    assert keep_additions(objects, written, extended, PLAIN).spec == extended.spec


def test_dns_aliases_are_added_and_kept_when_the_manifest_is_applied_again_without_them():
    def objects_with(dns):
        settings = f"{{virtualServices: {{proxy: {{enabled: true, allow: [a.example]}}, dns: {dns}}}}}"
        objects = Objects()
        for each in manifest_reader.parse("---\n".join([vpc("blue", settings), subnet("a", "blue")])):
            objects.put(each.resource)
        return objects

    [written] = (
        each.resource for each in manifest_reader.parse(pod("p", "a", spec="{containers: [{name: web}]}"))
    )
    made = mutate_pod(objects_with("{aliases: {API.example.com.: broker}}"), written, EXTENDED)
    env = {each.name: each.value for each in made.spec.containers[0].env}
    assert env["no_proxy"].endswith(",api.example.com")
    assert keep_additions(objects_with("{}"), written, made, EXTENDED).spec == made.spec
