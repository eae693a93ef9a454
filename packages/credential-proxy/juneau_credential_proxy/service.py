"""The service: it ends the TLS connections of a VPC's Pods, and hands each to a `Session`."""

from __future__ import annotations

import asyncio
import socket
import ssl
from collections.abc import AsyncIterator
from typing import Final

from juneau.services import PodIdentity, ServiceSettings, TcpLimits, VpcService, get_draining, pod_of, shared
from juneau_credential_proxy import pod_tls, pod_trust, upstream
from juneau_credential_proxy.call_log import CallLog, CallRecord
from juneau_credential_proxy.calls import VpcState
from juneau_credential_proxy.http_connection import BUFFER_BYTES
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


class CredentialProxy(VpcService, connects_to_pods=False):
    name = "credential-proxy"
    settings_class = CredentialProxySettings
    tcp_ports = (443,)
    tcp_limits = TcpLimits(idle_s=900)  # SDKs of language models wait ten minutes for an answer
    pod_file = pod_trust.pod_file(_CAS)
    pod_env = pod_trust.pod_env(_CAS)

    @shared
    async def secret(self) -> AsyncIterator[SecretWatch]:
        watch = SecretWatch(self.read_secret, _CAS)
        await watch.update()
        polling = asyncio.create_task(watch.run())
        try:
            yield watch
        finally:
            polling.cancel()

    @shared
    async def host_contexts(self) -> AsyncIterator[pod_tls.HostContexts]:
        yield pod_tls.HostContexts(self.read_secret, self.secret_path)

    async def start(self) -> None:
        log = CallLog(self.vpc.name, self._limits)
        self._state = VpcState(self.vpc.storage_key, self.secret, VpcQuota(self._limits), log, get_draining())
        self._sessions: set[Session] = set()
        self._first_context = pod_tls.new_context()
        self._first_context.sni_callback = self._choose_certificate

    async def serve(self, vpc: object) -> None:
        while True:
            await asyncio.sleep(_TICK_S)
            self._state.log.tick()
            for session in self._sessions:
                session.check()

    async def stop(self) -> None:
        self._state.log.close()

    async def handle_tcp(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        counters = self.events_of(writer.get_extra_info("tenant"))
        pod = pod_of(writer)
        if not await self._wait_for_handshake_rate(writer):
            counters["refused.rate"] += 1
            self._state.log.count_above_rate(pod)
            writer.transport.abort()
            return

        # The Pod is on this node, so a small window is enough for full speed.
        writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, BUFFER_BYTES)
        try:
            if not await _wait_for_client_hello(reader):
                return
            # A handshake takes about a millisecond, so hundreds in a row would delay the other VPCs.
            await self._state.quota.wait_for_turn()
            await writer.start_tls(self._first_context, ssl_handshake_timeout=_HANDSHAKE_S)
        except OSError as error:
            # `_choose_certificate` has logged its own refusal, and a probe that sends nothing needs no line.
            if isinstance(error, ssl.SSLError) and error.reason != "CALLBACK_FAILED":
                self._report_failed_handshake(pod, None, upstream.describe(error))
            return

        host = writer.get_extra_info("ssl_object").context.host
        await Session(self._state, host, reader, writer, counters).run(self._sessions)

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

    def _choose_certificate(
        self, connection: ssl.SSLObject | ssl.SSLSocket, name: str | None, _: ssl.SSLContext
    ) -> int | None:
        host = (name or "").lower().removesuffix(".")
        context = self.host_contexts.get(host)
        if context is None:
            cause = (
                "the Secret has no certificate for this host" if host else "the Pod has named no host in TLS"
            )
            self._report_failed_handshake(None, host[:253] or None, cause)
            return ssl.ALERT_DESCRIPTION_UNRECOGNIZED_NAME
        connection.context = context
        return None

    def _report_failed_handshake(self, pod: PodIdentity | None, host: str | None, cause: str) -> None:
        self.events_of(self.vpc)["refused.handshake"] += 1
        if self._state.log.is_full or not self._state.quota.take_call():
            self._state.log.count_above_rate(pod)
        else:
            self._state.log.add(CallRecord(pod, host, error=cause))


async def _wait_for_client_hello(reader: asyncio.StreamReader) -> bool:
    """Wait for the Pod's first bytes, and leave them in the reader for TLS. Raises OSError.

    Return False if the Pod has closed the connection, or has sent more than any real ClientHello has.
    """
    async with asyncio.timeout(_HANDSHAKE_S):
        received = await reader.read(BUFFER_BYTES)
    if reader.at_eof() or len(received) == BUFFER_BYTES:
        return False
    reader.feed_data(received)  # the reader is empty now, so the bytes keep their order
    return True
