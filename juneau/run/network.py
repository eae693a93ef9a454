"""The manifests of a network whose egress is limited to some names."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

NAME: Final = "sandbox"
_GROUP: Final = "juneau.loutres.me"


def objects(domains: Sequence[str], private: Sequence[str]) -> list[dict[str, Any]]:
    """Return the manifests of a Vpc, a NATGateway, a RouteTable, a Subnet and the Namespace `sandbox`, whose
    Pods join that Subnet. Their egress is limited to `domains`.

    `private` has the private CIDRs that these names may resolve to.
    """
    # With the empty list, a node that does not know `allowFromGateways` fails closed.
    dns = {"allow": [], "allowFromGateways": True}
    gateway = {"allowedDomains": list(domains)}
    if private:
        gateway["allowedPrivateCIDRs"] = list(private)
    routes = [{"dst": "0.0.0.0/0", "via": {"type": "natGateway", "natGateway": NAME}}]
    # Without a Pod Security level, a privileged Pod could leave the Subnet.
    labels = {f"{_GROUP}/subnet": NAME, "pod-security.kubernetes.io/enforce": "baseline"}
    namespace = {"name": NAME, "labels": labels}
    return [
        _ours("Vpc", NAME, flowLog="DenialsAndEgress", virtualServices={"dns": dns}),
        _ours("NATGateway", NAME, vpc=NAME, **gateway),
        _ours("RouteTable", f"{NAME}-routes", vpc=NAME, routes=routes),
        _ours("Subnet", NAME, vpc=NAME, cidr="10.80.0.0/24", routeTable=f"{NAME}-routes"),
        {"apiVersion": "v1", "kind": "Namespace", "metadata": namespace},
    ]


def _ours(kind: str, name: str, **spec: object) -> dict[str, Any]:
    return {
        "apiVersion": f"{_GROUP}/v1alpha1",
        "kind": kind,
        "metadata": {"name": name},
        "spec": spec,
    }
