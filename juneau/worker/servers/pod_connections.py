"""Keeps a connection that a service has opened to a Pod from the code of other VPCs.

A client library keeps idle connections by address. If VPCs share it, it would take the connection to one
VPC's Pod for another's with the same address. But a service with one object for all VPCs may write to any of
them on purpose, so it is only warned.
"""

from __future__ import annotations

import asyncio
import errno
from collections.abc import Iterable
from typing import Any

from juneau.netstack.aio import TcpTransport
from juneau.netstack.aio.asyncio_internals import plain_transport
from juneau.netstack.aio.connection_data_pump import BytesLike
from juneau.sockets.scope import current


def reserve_for_its_vpc(transport: asyncio.BaseTransport) -> None:
    plain = plain_transport(transport)
    if type(plain) is TcpTransport:
        plain.__class__ = _ToPod


class _ToPod(TcpTransport):
    """To another VPC it looks closed, so that a pool opens a new connection."""

    __slots__ = ()

    def is_closing(self) -> bool:
        router = self._foreign_router()
        return super().is_closing() or (router is not None and router.state_per_vpc)

    def write(self, data: BytesLike) -> None:
        self._check_caller()
        super().write(data)

    def writelines(self, list_of_data: Iterable[BytesLike]) -> None:
        self._check_caller()
        super().writelines(list_of_data)

    def _foreign_router(self) -> Any:
        """Return the `Router` of the running code if that is of another VPC, and otherwise None."""
        router = getattr(current.get(), "router", None)
        is_foreign = router is not None and router.vpc.vpc_id != self.get_extra_info("tenant").vpc_id
        return router if is_foreign else None

    def _check_caller(self) -> None:
        router = self._foreign_router()
        if router is None:
            return

        problem = (
            f"code of VPC {router.vpc.name} writes to a connection to a Pod of another VPC"
            " (if a pool has reused it, give each VPC its own client)"
        )
        router.warn_once(problem)
        if router.state_per_vpc:
            self.abort()
            raise ConnectionResetError(errno.ECONNRESET, problem)
