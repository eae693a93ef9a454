"""What the rig has observed of a flow."""

from dataclasses import dataclass

from tests.histories.model.probes import Probe


@dataclass(eq=False)
class Flow:
    """Each payload carries a *tick*, the number of the burst in which it was sent."""

    probe: Probe
    role: str = "new"
    """
    new      one request and its reply
    steady   UDP; the client sends in each burst, whether it gets replies or not
    held     once answered, and kept open; in each burst the server sends, and then the client
    reading  as `held`, but the client is silent, because its packets could repair the flow
    stray    a reply that has arrived elsewhere, or from another address
    """
    first_version: int = 0
    """The oldest configuration that a node may have had when the flow began."""
    receiver: str | None = None
    source: str | None = None
    """The client's address, as the receiver saw it."""
    request_tick: int = 0
    """That of the latest request that arrived."""
    reply_tick: int = 0
    is_client_reset: bool = False
    is_server_reset: bool = False
    source_port: int | None = None
    """The client's port, as the receiver saw it."""

    @property
    def is_held(self):
        return self.role in ("held", "reading")
