"""The second client of a case, which performs its `other_steps`. The first client performs its `steps`."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal, TypeAlias, get_args

When: TypeAlias = Literal["before", "open", "between", "together", "deleted", "replaced"]
Shared: TypeAlias = Literal["names", "address", "nothing"]


@dataclass(frozen=True)
class OtherVpc:
    """A Pod of another VPC, which must not change the replies to the first client. `when` is one of:

    - "before": it has left when the first client connects.
    - "open": it has performed its steps by then, and stays connected.
    - "between": it comes just before the first client's message `at`.
    - "together": both clients send each message at the same time.
    - "deleted": as "open", but its VPC is deleted during the first client's message `at`.
    - "replaced": as "before", but its VPC is deleted, and the first client's VPC gets its name and ids.
    """

    when: When
    at: int = 0
    """The number of a message, from 0."""
    shares: Shared = "names"
    """What the Pods have in common: "nothing", their "address" and port, or also their "names". Those are
    the namespace, the ServiceAccount and, unless both Pods exist at once, the Pod's name.
    """
    is_older: bool = True
    """Whether its VPC was created before that of the first client."""

    def __post_init__(self) -> None:
        if self.when not in get_args(When):
            raise ValueError(f"OtherVpc: when={self.when!r} (allowed: {', '.join(get_args(When))})")
        if self.shares not in get_args(Shared):
            raise ValueError(f"OtherVpc: shares={self.shares!r} (allowed: {', '.join(get_args(Shared))})")
        if self.when == "replaced" and not self.is_older:
            raise ValueError("OtherVpc: a VPC that is replaced is the older one (omit is_older)")

    @property
    def leaves_first(self) -> bool:
        """Whether its Pod is deleted before that of the first client is created."""
        return self.when in ("before", "replaced")


@dataclass(frozen=True)
class RacingClient:
    """A client whose last message follows `delay_us` microseconds after the first client's message `at`."""

    at: int
    """The number of a message, from 0."""
    delay_us: int = 0

    def __post_init__(self) -> None:
        if self.delay_us < 0:
            raise ValueError(f"RacingClient: delay_us={self.delay_us} (allowed: at least 0)")
