"""Keeps a connection that a service has opened to a Pod from the code of other VPCs.

A client library keeps idle connections by address. If VPCs share it, it would take the connection to one
VPC's Pod for another's with the same address.
"""

from __future__ import annotations

import asyncio
import errno
from collections.abc import Iterable

from juneau.netstack.aio import TcpTransport
from juneau.netstack.aio.connection_data_pump import BytesLike
from juneau.sockets.scope import current


def reserve_for_its_vpc(transport: asyncio.BaseTransport) -> None:
    tls = getattr(transport, "_ssl_protocol", None)
    plain = transport if tls is None else tls._transport
    if type(plain) is TcpTransport:
        plain.__class__ = _ToPod


class _ToPod(TcpTransport):
    """To another VPC it looks closed, so that a pool opens a new connection."""

    __slots__ = ()

    def is_closing(self) -> bool:
        return super().is_closing() or self._is_foreign_caller()

    def write(self, data: BytesLike) -> None:
        self._check_caller()
        super().write(data)

    def writelines(self, list_of_data: Iterable[BytesLike]) -> None:
        self._check_caller()
        super().writelines(list_of_data)

    def _is_foreign_caller(self) -> bool:
        router = getattr(current.get(), "router", None)
        return router is not None and router.vpc.vpc_id != self.get_extra_info("tenant").vpc_id

    def _check_caller(self) -> None:
        if self._is_foreign_caller():
            self.abort()
            raise ConnectionResetError(
                errno.ECONNRESET,
                "this connection leads to a Pod of another VPC (give each VPC its own client)",
            )
