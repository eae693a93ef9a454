"""The service: it ends the TLS connections of a VPC's Pods, and hands each to a `Session`."""

from __future__ import annotations

import asyncio
import socket
import ssl
from collections.abc import AsyncIterator
from ipaddress import IPv4Address
from typing import Final

from juneau.services import ServiceSettings, TcpLimits, VpcService, get_draining, shared
from juneau.services.forwarding import take_unread, upstream
from juneau.services.forwarding.http_connection import BUFFER_BYTES
from juneau_credential_proxy import pod_tls, pod_trust
from juneau_credential_proxy.call_log import Caller, CallLog
from juneau_credential_proxy.log_writer import LogWriter
from juneau_credential_proxy.pod_connection import PodConnection, VpcState
from juneau_credential_proxy.quotas import VpcQuota
from juneau_credential_proxy.rules_file import Limits
from juneau_credential_proxy.secret_watch import SecretWatch
from juneau_credential_proxy.session import Session

_CAS: Final = pod_trust.read_cas()
_TICK_S: Final = 0.5
_HANDSHAKE_S: Final = 30.0
"""The limit for each of three waits: for the VPC's handshake rate, the ClientHello, and the handshake."""


class CredentialProxySettings(ServiceSettings):
    # Rules and limits are in the Secret, because whoever may edit a Vpc could widen a setting.
    enabled: bool = False
    """Whether the credential proxy runs."""


class CredentialProxy(VpcService):
    name = "credential-proxy"
    settings_class = CredentialProxySettings
    tcp_ports = (443,)
    tcp_limits = TcpLimits(idle_s=900)  # SDKs of language models wait ten minutes for an answer
    pod_file = pod_trust.pod_file(_CAS)
    pod_env = pod_trust.pod_env(_CAS)

    @shared
    async def secret(self) -> AsyncIterator[SecretWatch]:
        watch = SecretWatch(self.read_secret, self.secret_path, _CAS)
        await watch.update()
        polling = asyncio.create_task(watch.run())
        try:
            yield watch
        finally:
            polling.cancel()

    @shared
    async def host_contexts(self) -> AsyncIterator[pod_tls.HostContexts]:
        yield pod_tls.HostContexts(self.read_secret, self.secret_path)

    @shared
    async def log_writer(self) -> AsyncIterator[LogWriter]:
        writer = LogWriter(self._limits)
        writing = asyncio.create_task(writer.run())
        try:
            yield writer
        finally:
            writing.cancel()
            await writer.close()

    async def start(self) -> None:
        log = CallLog(self.log_writer, self.vpc.name, self.view.node)
        quota = VpcQuota(self._limits, log.has_room)
        self._state = VpcState(self.vpc.storage_key, self.secret, quota, log, get_draining())
        self._sessions: set[Session] = set()

    async def serve(self, vpc: object) -> None:
        while True:
            await asyncio.sleep(_TICK_S)
            self._state.log.tick()
            for session in self._sessions:
                session.check()

    async def stop(self) -> None:
        self._state.log.add_summary()

    async def handle_tcp(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        counters = self.events_of(writer.get_extra_info("tenant"))
        origin = PodConnection(self._state, writer, counters, self._find_owner(writer))
        is_above_rate = not self._state.quota.take_handshake()
        if is_above_rate and not await self._wait_for_handshake_rate(writer):
            counters["refused.rate"] += 1
            self._state.log.count_above_rate(origin.find_caller())
            writer.transport.abort()
            return

        # The Pod is on this node, so a small window is enough for full speed.
        writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, BUFFER_BYTES)
        if not await _wait_for_client_hello(reader):
            # A probe that sends nothing needs no line in the log, but a Pod that has given up waiting counts.
            if is_above_rate:
                self._state.log.count_above_rate(origin.find_caller())
            return

        if await self._shake_hands(origin):
            await Session(origin, reader).run(self._sessions)

    def _find_owner(self, writer: asyncio.StreamWriter) -> Caller:
        address = IPv4Address(writer.get_extra_info("peername")[0])
        pod = self.view.pods_by_vpc_ip.get((self.vpc.name, address))
        return Caller() if pod is None else Caller(pod.namespace, pod.name)

    def _limits(self) -> Limits:
        return self.secret.current.limits

    async def _wait_for_handshake_rate(self, writer: asyncio.StreamWriter) -> bool:
        """Return False if the connection has waited too long, or the Pod has given up."""
        for _ in range(round(_HANDSHAKE_S / _TICK_S)):
            if writer.is_closing():
                break
            if self._state.quota.take_handshake():
                return True
            await asyncio.sleep(_TICK_S)
        return False

    async def _shake_hands(self, origin: PodConnection) -> bool:
        """Begin TLS with the certificate for which the Pod asks. If that fails, log why and return False."""
        refusal = ""

        def choose_certificate(
            connection: ssl.SSLObject | ssl.SSLSocket, name: str | None, _: ssl.SSLContext
        ) -> int | None:
            nonlocal refusal
            origin.host = (name or "").lower().removesuffix(".")
            context = self.host_contexts.get(origin.host)
            if context is not None:
                connection.context = context
                return None
            if origin.host:
                refusal = "the Secret has no certificate for this host"
            else:
                refusal = "the Pod has named no host in TLS"
            return ssl.ALERT_DESCRIPTION_UNRECOGNIZED_NAME

        first_context = pod_tls.new_first_context()
        first_context.sni_callback = choose_certificate
        try:
            await origin.writer.start_tls(first_context, ssl_handshake_timeout=_HANDSHAKE_S)
        except ssl.SSLError as error:
            origin.log_without_call("refused.handshake", refusal or upstream.describe(error))
            return False
        except OSError:
            cause = "the Pod has not finished its TLS handshake (it may not trust the CA)"
            origin.log_without_call("refused.handshake", refusal or cause)
            return False
        finally:
            # The connection keeps its first context, so the callback would close a reference cycle.
            first_context.sni_callback = None
        return True


async def _wait_for_client_hello(reader: asyncio.StreamReader) -> bool:
    """Wait for the Pod's first bytes, and leave them in the reader for TLS.

    Return False if none come, if the Pod has closed the connection, or if it has sent more than any real
    ClientHello has.
    """
    try:
        async with asyncio.timeout(_HANDSHAKE_S):
            received = await reader.read(BUFFER_BYTES)
    except OSError:
        return False
    received += take_unread(reader)  # a read returns only one portion
    if reader.at_eof() or len(received) >= BUFFER_BYTES:
        return False
    reader.feed_data(received)  # the reader is empty now, so the bytes keep their order
    return True
