"""One connection of a Pod: its calls, one after the other, and the upstream connection that they use."""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass, field
from http import HTTPStatus
from typing import Final, NamedTuple

import h11

from juneau.services import Draining, PodIdentity, pod_of
from juneau_credential_proxy import request_checks, upstream
from juneau_credential_proxy.call_log import CallLog, CallRecord
from juneau_credential_proxy.configuration import Configuration, Rule
from juneau_credential_proxy.forwarding import Exchange
from juneau_credential_proxy.http_connection import (
    LARGEST_HEAD,
    AnswerHeadTooLarge,
    ConnectionFailed,
    HttpConnection,
)
from juneau_credential_proxy.quotas import VpcQuota
from juneau_credential_proxy.refusal import Reason, Refusal
from juneau_credential_proxy.request_checks import CheckedRequest
from juneau_credential_proxy.secret_watch import SecretWatch

_IDLE_S: Final = 75.0
"""How long a connection may take for the whole header of its next request."""
_IDLE_IN_DRAIN_S: Final = 5.0
_ABOVE_RATE_DELAY_S: Final = 1.0
"""A refusal above the rate is delayed, so that a client which retries in a loop costs little."""
_LINGER_S: Final = 5.0
_POD_HAS_GONE: Final = "the Pod has closed the connection"


@dataclass(slots=True)
class VpcState:
    """What the sessions of one VPC have in common."""

    storage_key: str
    secret: SecretWatch
    quota: VpcQuota
    log: CallLog
    draining: Draining
    sessions: set[Session] = field(default_factory=set)


class _OpenCall(NamedTuple):
    request: CheckedRequest
    rule: Rule
    record: CallRecord
    configuration: Configuration
    """The configuration that was last found to allow the call."""


class Session:
    """An upstream connection is never shared between sessions, so no Pod can get the answer to another."""

    def __init__(
        self,
        vpc: VpcState,
        host: str,
        reader: asyncio.StreamReader,
        writer: asyncio.StreamWriter,
        counters: Counter[str],
    ) -> None:
        self._vpc = vpc
        self._host = host
        self._writer = writer
        self._counters = counters
        self._client = HttpConnection(h11.SERVER, reader, writer, vpc.quota.wait_for_turn)
        self._server: HttpConnection | None = None
        self._rule_of_server: Rule | None = None
        self._call: _OpenCall | None = None
        self._idle_since: float | None = None
        self._deadline = asyncio.timeout(None)  # `check` ends the session with it

    async def run(self) -> None:
        self._vpc.sessions.add(self)
        try:
            async with self._deadline:
                while await self._serve_call():
                    pass
        except TimeoutError:
            if not self._deadline.expired():
                raise
        except ConnectionFailed:
            pass  # the Pod has gone between two calls, or during a refusal
        finally:
            self._vpc.sessions.discard(self)
            self._drop_server()

    def check(self) -> None:
        """End the session if it is idle for too long, or if its open call must end. Call this regularly."""
        if self._deadline.when() is not None:
            return  # it is ending already
        if self._call is not None:
            cause = self._why_call_must_end(self._call)
            if cause:
                self._call.record.error = cause
                self._deadline.reschedule(0)
        elif self._idle_since is not None:
            allowed_s = _IDLE_IN_DRAIN_S if self._vpc.draining.is_set() else _IDLE_S
            if time.monotonic() - self._idle_since >= allowed_s:
                self._deadline.reschedule(0)

    def _why_call_must_end(self, call: _OpenCall) -> str:
        if self._writer.is_closing():
            return _POD_HAS_GONE
        pod = pod_of(self._writer)
        current = self._vpc.secret.current
        if pod is not None and current is call.configuration:
            return ""

        try:
            rule = self._find_rule(pod, call.request)
        except Refusal as refusal:
            return f"the call was ended: {refusal}"
        # A new key in the same file ends nothing, so that a rotation interrupts no stream.
        if rule.credential.key_file != call.rule.credential.key_file:
            return "the call was ended: its rule has another key_file now"
        self._call = call._replace(configuration=current)
        return ""

    def _find_rule(self, pod: PodIdentity | None, request: CheckedRequest) -> Rule:
        current = self._vpc.secret.current
        return current.find_rule(pod, self._vpc.storage_key, self._host, request.method, request.path)

    # One call

    async def _serve_call(self) -> bool:
        """Answer the next request. Return whether the connection can carry a further one."""
        self._idle_since = time.monotonic()
        head: h11.Request | Refusal
        try:
            head = await request_checks.read_head(self._client)
        except Refusal as refusal:
            head = refusal  # an invalid request counts towards the rate too
        self._idle_since = None

        record = CallRecord(pod_of(self._writer), self._host)
        if isinstance(head, h11.Request):
            record.method = head.method.decode()
            record.path = request_checks.path_text(head)

        if self._vpc.log.is_full or not self._vpc.quota.take_call():
            await self._refuse_above_rate(record)
        else:
            await self._answer_and_log(head, record)

        if self._client.start_next_call():
            return True
        if self._client.parser.their_state in (h11.IDLE, h11.SEND_BODY, h11.ERROR):
            await self._linger()  # only a part of the request was read
        return False

    async def _refuse_above_rate(self, record: CallRecord) -> None:
        self._vpc.log.count_above_rate(record.pod)
        await asyncio.sleep(_ABOVE_RATE_DELAY_S)
        rate = self._vpc.secret.current.limits.calls_per_second
        await self._refuse(
            Refusal(Reason.RATE, f"this VPC may make {rate} calls a second on this node"), record
        )

    async def _answer_and_log(self, head: h11.Request | Refusal, record: CallRecord) -> None:
        try:
            if isinstance(head, Refusal):
                raise head
            await self._forward(request_checks.check(head, self._host), record)
        except Refusal as refusal:
            await self._refuse(refusal, record)
        except BaseException as error:
            self._client.abort()  # half an answer must not look complete
            record.error = record.error or _describe_end(error)
            raise
        finally:
            self._vpc.log.add(record)

    async def _forward(self, request: CheckedRequest, record: CallRecord) -> None:
        """Raises Refusal, or ConnectionFailed if the Pod has gone."""
        record.method = request.method
        rule = self._find_rule(record.pod, request)
        assert record.pod is not None, "no rule allows an unknown caller"

        with self._vpc.quota.open_call(record.pod.uid):
            record.key_file = rule.credential.key_file
            self._counters["forwarded"] += 1
            self._call = _OpenCall(request, rule, record, self._vpc.secret.current)
            try:
                await self._exchange(request, rule, record)
            except BaseException:
                self._drop_server()
                raise
            finally:
                self._call = None

    async def _exchange(self, request: CheckedRequest, rule: Rule, record: CallRecord) -> None:
        server = self._reusable_server(rule)
        is_reused = server is not None
        if server is None:
            self._drop_server()
            await self._vpc.quota.wait_for_turn()  # a TLS handshake is a large piece of work
            streams = await upstream.connect(rule.upstream)
            server = self._server = HttpConnection(h11.CLIENT, *streams, self._vpc.quota.wait_for_turn)
            self._rule_of_server = rule

        exchange = Exchange(self._client, server, request, rule, record, self._vpc.draining)
        try:
            await exchange.run()
        except AnswerHeadTooLarge:
            cause = f"the answer of {self._host} has a header of more than {LARGEST_HEAD // 1024} KiB"
            raise Refusal(Reason.UPSTREAM, cause) from None
        except ConnectionFailed as failure:
            if failure.connection is self._client:
                if failure.is_malformed:
                    raise Refusal(Reason.BAD_REQUEST, "the request's body is not valid HTTP/1.1") from None
                raise
            if failure.is_malformed:
                raise Refusal(Reason.UPSTREAM, f"the answer of {self._host} is not valid HTTP/1.1") from None
            if is_reused and record.status is None:
                # The server may have closed an idle connection just now. Only the client knows whether it may
                # repeat the request, so it gets what it would get without a proxy.
                self._client.close()
            raise Refusal(Reason.UPSTREAM, f"{self._host} has closed the connection too early") from None

        # Idle upstream connections use the worker's files, so a VPC with many sessions keeps none.
        has_room = len(self._vpc.sessions) <= self._vpc.secret.current.limits.open_calls
        if not (has_room and exchange.may_reuse_server and server.start_next_call()):
            self._drop_server()

    def _reusable_server(self, rule: Rule) -> HttpConnection | None:
        server = self._server
        earlier = self._rule_of_server
        if server is None or earlier is None or server.is_closed or server.parser.trailing_data[0]:
            return None
        # Answers are masked only for the current key, so a connection never carries two keys.
        if (earlier.upstream, earlier.credential) != (rule.upstream, rule.credential):
            return None
        return server

    def _drop_server(self) -> None:
        if self._server is not None:
            self._server.abort()
        self._server = None
        self._rule_of_server = None

    # The proxy's own answers

    async def _refuse(self, refusal: Refusal, record: CallRecord) -> None:
        client = self._client
        record.error = str(refusal)
        self._counters[refusal.reason.counter] += 1
        if record.status is not None:
            client.abort()  # half an answer must not look complete
        if self._writer.is_closing():
            raise ConnectionFailed(client)

        status = refusal.reason.status
        body = f"credential-proxy: {refusal}\n".encode()
        headers = [("Content-Type", "text/plain"), ("Content-Length", str(len(body)))]
        if status == HTTPStatus.TOO_MANY_REQUESTS:
            headers.append(("Retry-After", "1"))
        may_continue = refusal.reason is not Reason.BAD_REQUEST and self._skip_empty_body()
        if not may_continue or self._vpc.draining.is_set():
            headers.append(("Connection", "close"))

        record.status = status
        client.send(h11.Response(status_code=status, reason=HTTPStatus(status).phrase, headers=headers))
        if record.method != "HEAD":
            client.send(h11.Data(data=body))
        client.send(h11.EndOfMessage())
        await client.flush()

    def _skip_empty_body(self) -> bool:
        """Return whether the whole request has been read now."""
        if self._client.parser.their_state is h11.SEND_BODY:
            with suppress(ConnectionFailed):
                self._client.parsed_event()
        return self._client.parser.their_state is h11.DONE

    async def _linger(self) -> None:
        """Discard the rest of a request for a while. Many clients read no answer until they have sent it."""
        with suppress(TimeoutError):
            async with asyncio.timeout(_LINGER_S):
                while await self._client.read_bytes():
                    pass


def _describe_end(error: BaseException) -> str:
    if isinstance(error, ConnectionFailed):
        return _POD_HAS_GONE
    if isinstance(error, asyncio.CancelledError):
        return "the call was cut: it was idle for too long, or the service has stopped"
    return f"the proxy has failed with {type(error).__name__}"
