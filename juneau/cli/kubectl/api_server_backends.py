"""Finds webhooks and aggregated APIs whose Service is in a Vpc, where the API server may not reach it.

Admission cannot warn of them, because Kubernetes sends webhook configurations to no webhook.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any, Final, NamedTuple

from juneau.cli.kubectl import routed_subnet_report
from juneau.cli.kubectl.cluster_client import Cluster, Forbidden
from juneau.cli.kubectl.findings_report import Fact, Finding
from juneau.control.api.resources import ANNOTATION, Key, Service, Subnet, VpcEndpoint
from juneau.model.cluster import DEFAULT_SUBNET, DEFAULT_VPC

_KINDS: Final = (
    "validatingwebhookconfigurations.admissionregistration.k8s.io",
    "mutatingwebhookconfigurations.admissionregistration.k8s.io",
    "apiservices.apiregistration.k8s.io",
    "customresourcedefinitions.apiextensions.k8s.io",
)
_BY_CLUSTER_IP: Final = f"create a VpcEndpoint for it in Vpc {DEFAULT_VPC}, with serveClusterIP: true"
_BY_POD_IP: Final = "list its targetPort in the clusterPorts of a routed Subnet"
_ADVICE: Final = (
    f"{_BY_CLUSTER_IP}; if the API server has --enable-aggregator-routing, {_BY_POD_IP};"
    " if it has no tunnel to a node with juneau and runs on none,"
    f" move the Service and its Pods to the cluster network: to a namespace without a Subnet, or with the"
    f" annotations {ANNOTATION}vpc={DEFAULT_VPC} and {ANNOTATION}subnet={DEFAULT_SUBNET}"
)


class _Call(NamedTuple):
    caller: str
    """The kind and name of a webhook configuration, APIService or CRD."""
    service: Service
    by_cluster_ip: bool
    by_pod_ip: bool


def check_reachable(cluster: Cluster, services: Sequence[Service]) -> Iterator[Finding]:
    """Yield a finding for each webhook or aggregated API whose backend is one of `services`, and is in a Vpc
    in which the cluster network does not reach it.
    """
    for caller, service, by_cluster_ip, by_pod_ip in _api_server_calls(cluster, services):
        if not by_cluster_ip and not by_pod_ip:
            cause = f"the API server cannot call {caller}, because {service} is in Vpc {service.vpc}"
            yield Finding(cause, _ADVICE)


def reachability_notes(cluster: Cluster, services: Sequence[Service]) -> Iterator[Fact]:
    """Yield a note for each webhook or aggregated API among `services` that the cluster network reaches.

    Whether the API server reaches it too depends on where the API server runs and on its flags, which we
    cannot see.
    """
    has_cluster_ports = any(subnet.spec.cluster_ports for subnet in cluster.objects.all(Subnet))
    serves_cluster_ips = any(endpoint.spec.serve_cluster_ip for endpoint in cluster.objects.all(VpcEndpoint))
    if not has_cluster_ports and not serves_cluster_ips:
        return  # nothing is reachable, so skip the slow listing of the CRDs

    for caller, service, by_cluster_ip, by_pod_ip in _api_server_calls(cluster, services):
        note = f"the API server reaches {service} for {caller} only through a node with juneau"
        # With --enable-aggregator-routing the API server calls a Pod's address, and otherwise the ClusterIP.
        if by_cluster_ip and by_pod_ip:
            yield "note", note
        elif by_cluster_ip:
            yield "note", f"{note}, and only without --enable-aggregator-routing; otherwise {_BY_POD_IP}"
        elif by_pod_ip:
            yield "note", f"{note}, and only with --enable-aggregator-routing; otherwise {_BY_CLUSTER_IP}"


def _api_server_calls(cluster: Cluster, services: Sequence[Service]) -> Iterator[_Call]:
    """Yield the API server's calls to those of `services` that are in a Vpc other than `default`.

    ExternalName Services are skipped, and so are kinds that the user may not list.
    """
    services_in_vpcs = {
        service.key: service
        for service in services
        if service.vpc != DEFAULT_VPC and service.spec.type != "ExternalName"
    }
    if not services_in_vpcs:
        return
    for kind in _KINDS:
        with suppress(Forbidden):  # the user may not list this kind, or the objects that the check needs
            for item in cluster.items(kind):
                yield from _calls_for_object(cluster, item, services_in_vpcs)


def _calls_for_object(
    cluster: Cluster, item: dict[str, Any], services: Mapping[Key, Service]
) -> Iterator[_Call]:
    """Yield the calls to `services` that the API server makes for `item`, which is the JSON of a webhook
    configuration, APIService or CRD. Each call says in which ways the cluster network reaches the Service.
    """
    for key, port in dict.fromkeys(_called_services(item)):  # without duplicates
        service = services.get(key)
        if service:
            yield _Call(
                caller=f"{item['kind']} {item['metadata']['name']}",
                service=service,
                by_cluster_ip=routed_subnet_report.serves_cluster_ip(cluster, service, port),
                by_pod_ip=routed_subnet_report.serves_backends(cluster, service, port),
            )


def _called_services(item: dict[str, Any]) -> Iterator[tuple[Key, int]]:
    """Yield each Service and port that the API server calls for a webhook, APIService or CRD."""
    # An APIService names its Service in its spec. Webhooks, also a CRD's for conversion, have a clientConfig.
    spec = item.get("spec") or {}
    webhooks = [*item.get("webhooks", ()), spec.get("conversion", {}).get("webhook", {})]
    client_configs = [webhook.get("clientConfig", {}) for webhook in webhooks]
    for config in (spec, *client_configs):
        match config.get("service"):
            case {"name": str(name), "namespace": str(namespace)}:
                yield Key("Service", name, namespace), config["service"].get("port", 443)
