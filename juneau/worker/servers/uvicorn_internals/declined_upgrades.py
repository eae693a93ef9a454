"""Keeps the body of a request that offers an upgrade which uvicorn declines, such as `Upgrade: h2c`.

httptools ends each request with `Upgrade` at its header, and uvicorn discards what follows. Java's client and
`curl --http2` send that offer with a POST too. So such a request takes uvicorn's path for WebSockets, which
starts no application, and is then parsed again without the offer.
"""

from __future__ import annotations

import sys
from typing import Any, Final

from juneau.worker.servers.uvicorn_internals.protections import HTTPTOOLS_PROTOCOL, Protection

BODIES: Final = Protection(
    "that a request with an Upgrade header keeps its body, with httptools",
    {
        HTTPTOOLS_PROTOCOL: (
            "_get_upgrade() _should_upgrade() _should_upgrade_to_ws() handle_websocket_upgrade()"
            " headers parser transport url"
        )
    },
)


def keeping_bodies(base: Any) -> type:
    """Return a subclass of this `HttpToolsProtocol`, or the class itself if the patch does not fit."""
    import httptools

    class DecliningUpgrades(base):  # type: ignore[misc]
        """uvicorn calls the methods about upgrades only for a request that asks for one."""

        parser: Any
        _end_of_offer: int | None = None
        """The offset in the parsed data at which the header of a declined request has ended."""

        def data_received(self, data: bytes) -> None:
            base.data_received(self, data)
            while self._end_of_offer is not None:
                data = data[self._end_of_offer :]
                self._end_of_offer = None
                self._parse_header_again()
                if data and not self.transport.is_closing():
                    base.data_received(self, data)

        def _is_declined(self) -> bool:
            method = self.parser.get_method()
            is_websocket = method == b"GET" and self._get_upgrade() == b"websocket"
            return not is_websocket and method != b"CONNECT"

        def _should_upgrade(self) -> bool:
            return self._is_declined() or base._should_upgrade(self)

        def _should_upgrade_to_ws(self, *args: object) -> bool:  # uvicorn 0.30 asks this after the header
            return self._is_declined() or base._should_upgrade_to_ws(self, *args)

        def handle_websocket_upgrade(self) -> None:
            if not self._is_declined():
                base.handle_websocket_upgrade(self)
                return
            upgrade = sys.exception()
            assert isinstance(upgrade, httptools.HttpParserUpgrade)
            self._end_of_offer = upgrade.args[0]

        def _parse_header_again(self) -> None:
            headers = self.headers
            version = self.parser.get_http_version().encode()
            lines = [b"%s %s HTTP/%s" % (self.parser.get_method(), self.url, version)]
            lines += [b"%s: %s" % field for field in headers if field[0] != b"upgrade"]

            # After `Connection: close`, the former parser would ignore all further data.
            self.parser = httptools.HttpRequestParser(self)
            self.parser.set_dangerous_leniencies(lenient_data_after_close=True)  # as uvicorn does
            base.data_received(self, b"\r\n".join([*lines, b"", b""]))
            self.headers[:] = headers  # the application, which has not begun yet, sees the offer

    chosen: type = DecliningUpgrades if BODIES.is_possible else base
    return chosen
