"""The TLS contexts with which the proxy answers Pods. The name in the Pod's ClientHello chooses one."""

from __future__ import annotations

import ssl
from collections.abc import Callable
from pathlib import Path

from juneau_credential_proxy import host_certificates, rules_file


class HostContext(ssl.SSLContext):
    """A server's context that knows from which file it has its certificate."""

    file_content = b""


def new_first_context() -> ssl.SSLContext:
    """Return the context with which one connection begins, until the Pod has named its host.

    OpenSSL keeps the sessions of TLS 1.2 in the first context, and Python cannot turn that cache off. So if
    each connection has its own first context, no session can be resumed.
    """
    return _new_context()


def _new_context() -> HostContext:
    context = HostContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.set_alpn_protocols(["http/1.1"])

    # Resumption and renegotiation would let a client reach a connection's state without a full handshake,
    # which is where the host is chosen and the rate is limited.
    context.options |= ssl.OP_NO_TICKET | ssl.OP_NO_RENEGOTIATION
    context.num_tickets = 0
    return context


class HostContexts:
    """It does not depend on the rules, so that a Pod gets a refusal's message even if those are missing."""

    def __init__(self, read_secret: Callable[[str], bytes], secret_path: Callable[[str], Path]) -> None:
        self._read_secret = read_secret
        self._secret_path = secret_path
        self._loaded: dict[str, HostContext] = {}

    def get(self, host: str) -> HostContext | None:
        """Return the context with the host's current certificate, or None if the Secret has no usable one."""
        if not rules_file.is_host(host):
            return None
        name = host_certificates.file_name(host)
        try:
            content = self._read_secret(name)
            if host not in self._loaded or self._loaded[host].file_content != content:
                context = _new_context()
                context.file_content = content
                context.load_cert_chain(self._secret_path(name), password="")  # OpenSSL would prompt for one
                self._loaded[host] = context
        except (KeyError, OSError):
            self._loaded.pop(host, None)
        return self._loaded.get(host)
