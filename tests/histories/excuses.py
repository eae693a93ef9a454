"""The only departures from the model that the judge accepts. Each quotes the manual, which a test checks."""

from enum import Enum


class Excuse(Enum):
    MIXED_VERSIONS = "docs/reference/cluster.md", "Each node applies each changed object on its own"
    UDP_BEFORE_FIRST_POLICY = "docs/reference/network-policy.md", "counts as its opener"
    EGRESS_ADDRESS_MOVED = "docs/reference/networks.md", "established ones [usually survive]"
    DOMAINS_CHANGED = "docs/reference/networks.md", "Adding or removing the whole field closes the gateway"
    POD_TAKEN_FOR_ORDINARY = "docs/reference/cluster.md", "takes it for an ordinary Pod"

    def __init__(self, page, quote):
        self.page = page
        self.quote = quote
