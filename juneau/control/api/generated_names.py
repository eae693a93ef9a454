"""Names of the objects that controllers create. Different objects never get the same name."""

from __future__ import annotations

import re
from hashlib import blake2b
from typing import Final

from juneau.control.api.resources import AllocationValue, Key

VPC_IDS: Final = "vpc-id"
VNIS: Final = "subnet-vni"
ROUTE_TABLE_IDS: Final = "route-table-id"
TRANSIT_TABLE_IDS: Final = "transit-gateway-route-table-id"

POD_INTERFACE: Final = "eth0"
POD_ADDRESS_FIELD: Final = "status.podAddresses."
SERVICE_FIELD: Final = "status.services."
"""The prefix of `spec.attribute` in an AllocationClaim for the address of a service. The name of the service
follows the prefix.
"""

_MAX_NAME_LENGTH: Final = 253
_HASH_SEPARATOR: Final = "---"
"""The separator before the hash in a name. Only names with a hash contain it."""


def subnet_pool(subnet: str) -> str:
    return _valid_name(f"subnet-ip-{subnet}")


def endpoint_pool(vpc: str) -> str:
    return _valid_name(f"vpc-endpoint-ip-{vpc}")


def claim(pool: str, owner: Key, attribute: str) -> str:
    field = attribute.lower().replace(".", "-", 2)
    return _joined_name(pool, owner.kind.lower(), owner.namespace, owner.name, field)


def rollback_guards(gateway: Key) -> tuple[str, str]:
    """Return the names of a NATGateway's claims for `status.tableID` and for `status.domainTableID`."""
    return claim(ROUTE_TABLE_IDS, gateway, "status.tableID"), claim(
        ROUTE_TABLE_IDS, gateway, "status.domainTableID"
    )


def pod_address_field(pod: str) -> str:
    """Return `spec.attribute` of the AllocationClaim for the address that a VpcEndpoint gives to one backend
    Pod. The Pod's name is hashed, because it may be too long.
    """
    return POD_ADDRESS_FIELD + blake2b(pod.encode(), digest_size=8).hexdigest()


def is_claim_of(pool: str, name: str) -> bool:
    """Return whether `name` may be the generated name of an AllocationClaim of `pool`. Any name with a hash
    counts, because it may have been truncated.
    """
    return name.startswith(f"{pool}--") or _HASH_SEPARATOR in name


def lease(pool: str, value: AllocationValue) -> str:
    return _joined_name(pool, str(value))


def nat_attachment(node: str, vpc: str) -> str:
    return _joined_name(node, vpc)


def interface(pod: str, interface: str = POD_INTERFACE) -> str:
    return _valid_name(f"{pod}.{interface}")


def pod_of_interface(name: str) -> str:
    """Return the name of the Pod whose NetworkInterface has this name, or "" if the name was truncated."""
    without_hash = name.rpartition(_HASH_SEPARATOR)[0] or name
    pod = without_hash.removesuffix(f".{POD_INTERFACE}")
    return pod if interface(pod) == name else ""


def _joined_name(*parts: str) -> str:
    given = [part for part in parts if part]
    return _valid_name("--".join(given), "\0".join(given), ambiguous=any("--" in part for part in given))


def _valid_name(wanted: str, source: str = "", *, ambiguous: bool = False) -> str:
    """Return `wanted` as an object name. If it is too long, has invalid characters, contains "---" or is
    `ambiguous`, sanitize and truncate it, and append "---" and a hash of `source`, which defaults to
    `wanted`. Set `ambiguous` if another object could have the same `wanted`.
    """
    valid = re.sub(r"[^a-z0-9.-]", "-", wanted)
    if (
        valid == wanted
        and len(wanted) <= _MAX_NAME_LENGTH
        and _HASH_SEPARATOR not in wanted
        and not ambiguous
    ):
        return wanted
    digest = blake2b((source or wanted).encode(), digest_size=8).hexdigest()
    return (
        valid[: _MAX_NAME_LENGTH - len(_HASH_SEPARATOR) - len(digest)].rstrip("-.") + _HASH_SEPARATOR + digest
    )
