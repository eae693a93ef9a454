"""Formats the NetworkPolicy rule that warnings and diagnoses suggest."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from ipaddress import IPv4Network
from typing import Final

ALSO_ADMITS: Final = "it admits every SNATed client, and any Pod in that Subnet"
"""The warning that goes with a suggested ingress rule for the CIDR of a Vpc's natSourceSubnet. No narrower
rule exists, because clients in other Vpcs share the SNAT addresses in that Subnet.
"""


def format_ingress_rule(cidr: IPv4Network, ports: Iterable[Mapping[str, object]] = ()) -> str:
    """Return an element of `spec.ingress`, in YAML's flow style, that allows `cidr`, for example `{from:
    [{ipBlock: {cidr: 10.0.0.0/24}}], ports: [{port: 80}]}`.

    `ports` have the form that they have in a rule. Without them, the element allows all ports.
    """
    fields = [f"from: [{{ipBlock: {{cidr: {cidr}}}}}]"]
    port_texts = [_format_port(port) for port in ports]
    if port_texts:
        fields.append(f"ports: [{', '.join(port_texts)}]")
    return "{" + ", ".join(fields) + "}"


def _format_port(port: Mapping[str, object]) -> str:
    """Return a rule's port in YAML's flow style, without the fields that have their default value."""
    fields = [f"{key}: {value}" for key, value in port.items() if value not in (None, "TCP")]
    return "{" + ", ".join(fields) + "}"
