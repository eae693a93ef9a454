"""Converts Vpcs and Services to the types of `model.policy`, for nodes and the kubectl plugin."""

from __future__ import annotations

from ipaddress import IPv4Address
from typing import get_args

from juneau.control.api import resources as res
from juneau.control.api.conversion import storage_keys
from juneau.control.api.conversion.bandwidth_limits import bandwidth_of
from juneau.model.cluster import DEFAULT_VPC, FlowLogMode, Service, ServicePort, Vpc
from juneau.model.ids import Protocol
from juneau.model.policy import is_carried


def vpc_of(vpc: res.Vpc) -> Vpc | None:
    """Convert a Vpc resource to the model that nodes use. Return None until its id is allocated."""
    if not vpc.status.vpc_id:
        return None
    spec = vpc.spec
    storage_key = storage_keys.key_of(vpc)

    flow_log = spec.flow_log or "None"
    if flow_log not in get_args(FlowLogMode):
        # A later release has written this mode. Log as much as we can, so that an audit loses no records.
        flow_log = "DenialsAndEgress"

    return Vpc(
        vpc.name,
        vpc.status.vpc_id,
        nat_source_subnet=spec.nat_source_subnet,
        consume=spec.consume,
        internal=spec.internal,
        endpoint_pool=spec.endpoint_pool.cidrs if spec.endpoint_pool else (),
        settings=spec.service_settings,
        api_server=spec.api_server,
        egress_addresses=spec.egress_addresses,
        flow_log=flow_log,
        uid=vpc.metadata.uid,
        caller_addresses=spec.caller_addresses and vpc.name != DEFAULT_VPC,
        caller_range=next(iter(vpc.status.caller_ranges), None),
        # The storage key is the Vpc's first uid, which differs from its uid only after a restore.
        original_uid="" if storage_key == vpc.metadata.uid else storage_key,
        bandwidth=bandwidth_of(vpc),
        routed_cidrs=spec.routed_cidrs,
    )


def service_of(service: res.Service) -> Service | None:
    """Convert a Service resource to the model that nodes use. Return None if it lacks an IPv4 ClusterIP that
    it needs.
    """
    is_headless = service.spec.cluster_ip == "None"
    needs_cluster_ip = service.spec.type != "ExternalName" and not is_headless
    if needs_cluster_ip and not service.has_cluster_ip:
        return None  # the API server has not allocated a ClusterIP yet, or it is IPv6
    return Service(
        namespace=service.namespace,
        name=service.name,
        vpc=service.vpc,
        cluster_ip=IPv4Address(service.spec.cluster_ip) if service.has_cluster_ip else None,
        ports=tuple(
            ServicePort(port.name, port.port, Protocol[port.protocol], port.target_port or port.port)
            for port in service.spec.ports
            if is_carried(port.protocol)
        ),
        external_name=service.spec.external_name if service.spec.type == "ExternalName" else "",
        selector=service.spec.selector,
        shared=service.shared,
        allowed_consumers=service.allowed_consumers,
        publish_not_ready=service.spec.publish_not_ready_addresses,
        affinity_s=service.affinity_s,
        only_local=service.spec.internal_traffic_policy == "Local",
        balancer_ips=service.balancer_ips + service.external_ips,
        caller_addresses=service.caller_addresses,
    )
