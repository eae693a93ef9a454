"""What the flow log says about a request to the proxy."""

from __future__ import annotations

from ipaddress import IPv4Address
from typing import Final

from juneau.model.flow_reports import Flow
from juneau.services.built_in.proxy.errors import Failure
from juneau.services.built_in.proxy.message import Target

_FORBIDDEN: Final = ".forbidden."
_SETTING: Final = "spec.virtualServices.proxy"


def allowed(client: str, target: Target, address: IPv4Address | None) -> Flow:
    name = ""
    destination = address
    if isinstance(target.host, str):
        name = target.host
    else:
        destination = target.host
    return Flow("proxy", "allowed", client, str(destination or ""), name, target.port, "tcp", rule=_SETTING)


def is_denial(failure: Failure) -> bool:
    return _FORBIDDEN in failure.reason.event


def denied(flow: Flow, failure: Failure) -> Flow:
    reason = failure.reason.event.partition(_FORBIDDEN)[2]
    return flow._replace(verdict="denied", reason=reason, rule=failure.rule or flow.rule)


def audited(flow: Flow, rule: str) -> Flow:
    return flow._replace(verdict="audited", reason="cluster_policy", rule=rule)
