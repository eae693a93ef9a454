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
    """Return the name of the AllocationPool with the addresses of a Subnet."""
    return _valid_name(f"subnet-ip-{subnet}")


def endpoint_pool(vpc: str) -> str:
    """Return the name of the AllocationPool with the addresses for a Vpc's VpcEndpoints."""
    return _valid_name(f"vpc-endpoint-ip-{vpc}")


def claim(pool: str, owner: Key, attribute: str) -> str:
    """Return the name of the AllocationClaim for the value from `pool` that `owner` will have in its field
    `attribute`, such as `status.vni`.
    """
    # Only the first two dots are replaced. What follows them, such as the name of a service, stays as it is.
    field = attribute.lower().replace(".", "-", 2)
    return _joined_name(pool, owner.kind.lower(), owner.namespace, owner.name, field)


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
    """Return the name of the AllocationLease that marks `value` of `pool` as allocated."""
    return _joined_name(pool, str(value))


def nat_attachment(node: str, vpc: str) -> str:
    """Return the name of the ServiceNATAttachment, which holds a node's SNAT address in a Vpc."""
    return _joined_name(node, vpc)


def interface(pod: str, interface: str = POD_INTERFACE) -> str:
    """Return the name of a Pod's NetworkInterface, such as `web.eth0`."""
    return _valid_name(f"{pod}.{interface}")


def pod_of_interface(name: str) -> str:
    """Return the name of the Pod whose NetworkInterface has this name, or "" if the name was truncated."""
    without_hash = name.rpartition(_HASH_SEPARATOR)[0] or name
    pod = without_hash.removesuffix(f".{POD_INTERFACE}")
    # The guess is right only if it leads back to the same name.
    return pod if interface(pod) == name else ""


def _joined_name(*parts: str) -> str:
    """Return an object name that consists of the non-empty parts, separated by "--"."""
    nonempty_parts = [part for part in parts if part]

    # ("a--b", "c") and ("a", "b--c") would get the same name. Then a hash tells them apart, whose input has a
    # separator that no part contains.
    is_ambiguous = any("--" in part for part in nonempty_parts)
    return _valid_name(
        "--".join(nonempty_parts), hash_input="\0".join(nonempty_parts), ambiguous=is_ambiguous
    )


def _valid_name(text: str, hash_input: str = "", *, ambiguous: bool = False) -> str:
    """Return `text` as a valid object name. Set `ambiguous` if another object could have the same `text`.

    A text that cannot be used as it is gets a suffix with a hash of `hash_input`, which defaults to `text`.
    """
    sanitized = re.sub(r"[^a-z0-9.-]", "-", text)
    is_valid = sanitized == text and len(text) <= _MAX_NAME_LENGTH
    may_collide = ambiguous or _HASH_SEPARATOR in text
    if is_valid and not may_collide:
        return text

    digest = blake2b((hash_input or text).encode(), digest_size=8).hexdigest()
    suffix = _HASH_SEPARATOR + digest
    return sanitized[: _MAX_NAME_LENGTH - len(suffix)].rstrip("-.") + suffix
