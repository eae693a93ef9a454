"""The bandwidth limits of a VPC or a Pod."""

from __future__ import annotations

from typing import Final, NamedTuple


class Bandwidth(NamedTuple):
    """Bits per second across one node's link, or 0 for no limit."""

    ingress: int = 0
    egress: int = 0


UNLIMITED: Final = Bandwidth()

POD_ANNOTATIONS: Final = {
    "ingress": "kubernetes.io/ingress-bandwidth",
    "egress": "kubernetes.io/egress-bandwidth",
}
