"""Names of what the workers of a packet plane have in the kernel."""

from __future__ import annotations

from hashlib import blake2b


def prefix(tap: str) -> str:
    """`tap`: of the packet plane."""
    return "jw" + _digest(tap, 4)


def of(tap: str, package: str, shard: int = 0) -> str:
    """Return the name of a worker's TAP and of its control group."""
    return prefix(tap) + _digest(package, 2) + (f"{shard:x}" if shard else "")


def _digest(text: str, size: int) -> str:
    return blake2b(text.encode(), digest_size=size).hexdigest()
