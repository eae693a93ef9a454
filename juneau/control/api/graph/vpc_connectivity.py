"""Which Vpcs are connected, by a VpcPeering or through a TransitGateway."""

from __future__ import annotations

from collections.abc import Iterator

from juneau.control.api.graph.object_index import Objects
from juneau.control.api.resources import Key, TransitGatewayAttachment, VpcPeering


def peer_vpcs(objects: Objects, vpc: str) -> set[str]:
    """Return the Vpcs that a VpcPeering connects to `vpc`."""
    return {peering.spec.peer_of(vpc) for peering in objects.referring(VpcPeering, Key("Vpc", vpc))} - {""}


def connection_keys(objects: Objects, vpc: str) -> list[Key]:
    """Return the keys of the VpcPeerings and TransitGatewayAttachments of `vpc`."""
    key = Key("Vpc", vpc)
    peerings = objects.referring(VpcPeering, key)
    attachments = objects.referring(TransitGatewayAttachment, key)
    return [connection.key for connection in (*peerings, *attachments)]


def connected_places(objects: Objects, vpc: str) -> list[Key]:
    """Return the keys of `vpc` itself, of its peer Vpcs, and of the TransitGatewayRouteTables that it uses.

    The CIDRs that `Objects.ranges` indexes under these keys must not overlap a new CIDR of `vpc`.
    """
    key = Key("Vpc", vpc)
    peers = [Key("Vpc", peer) for peer in sorted(peer_vpcs(objects, vpc))]
    transit_tables: set[Key] = set()
    for attachment in objects.referring(TransitGatewayAttachment, key):
        transit_tables |= attachment.tables
    return [key, *peers, *sorted(transit_tables)]


def vpcs_at(objects: Objects, place: Key) -> Iterator[str]:
    """Yield the names of the Vpcs that `place` stands for. For the key of a Vpc, that is this Vpc. For the
    key of a TransitGatewayRouteTable, these are the Vpcs whose attachments use the table. Names may repeat.
    """
    if place.kind == "Vpc":
        yield place.name
    for attachment in objects.referring(TransitGatewayAttachment, place):
        yield attachment.spec.vpc
