"""One call of a Pod: it is counted against the VPC's quotas, judged by the rules, and logged."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from typing import Final

import h11

from juneau.services import PodIdentity, pod_of
from juneau.services.forwarding import request_checks
from juneau.services.forwarding.client_connection import ClientConnection
from juneau.services.forwarding.http_connection import ConnectionFailed
from juneau.services.forwarding.refusal import Refusal
from juneau.services.forwarding.request_checks import CheckedRequest
from juneau_credential_proxy.call_log import CallRecord
from juneau_credential_proxy.configuration import Configuration, Rule
from juneau_credential_proxy.pod_connection import PodConnection
from juneau_credential_proxy.rule_checks import RuledRequest, prepare_for_rules

_POD_HAS_GONE: Final = "the Pod has closed the connection"


class _GivenUp(Exception):
    """The Pod has closed its connection before its call was forwarded."""


@dataclass(slots=True)
class _Grant:
    request: RuledRequest
    rule: Rule
    configuration: Configuration
    """The configuration that was last found to allow the call."""


class Call:
    def __init__(self, origin: PodConnection, connection: ClientConnection) -> None:
        self._origin = origin
        self._vpc = origin.vpc
        self._connection = connection
        self._is_refused = False
        self._grant: _Grant | None = None
        self.record = CallRecord(origin.find_caller(), origin.host)

    async def answer(self, head: h11.Request | Refusal) -> None:
        """`head` is a Refusal if the request is not valid HTTP. Raises ConnectionFailed."""
        record = self.record
        if isinstance(head, h11.Request):
            record.method = head.method.decode()
            record.path = request_checks.path_text(head.target)

        try:
            await self._wait_for_admission()
        except Refusal as refusal:
            await self._refuse(refusal)
            return

        try:
            if isinstance(head, Refusal):
                raise head
            await self._forward(request_checks.check(head, self._origin.host))
        except Refusal as refusal:
            await self._refuse(refusal)
        except _GivenUp:
            record.error = _POD_HAS_GONE
        except BaseException as error:
            record.error = record.error or _describe_end(error)
            raise
        finally:
            record.status = self._connection.status
            self._vpc.log.add(record)

    async def _wait_for_admission(self) -> None:
        try:
            await self._vpc.quota.admit_call()
        except (Refusal, asyncio.CancelledError):
            # A line for each of these calls would have no limit on its rate.
            self._vpc.log.count_above_rate(self.record.caller)
            raise

    async def _forward(self, checked: CheckedRequest) -> None:
        record = self.record
        record.method = checked.method
        request = prepare_for_rules(checked)
        pod, rule = self._judge(request)  # a call that no rule allows need not wait for an open call to end

        quota = self._vpc.quota
        must_wait = not quota.try_to_open_call(pod.uid)
        if must_wait:
            await quota.wait_to_open_call(pod.uid)
        try:
            if must_wait:
                _, rule = self._judge(request)  # the Pod or the rules may have changed meanwhile
            record.is_allowed = True
            record.key_file = rule.key_file
            self._origin.counters["forwarded"] += 1
            self._grant = _Grant(request, rule, self._vpc.secret.current)
            await self._connection.forward(request.forwarded, rule.route(checked))
        finally:
            self._grant = None
            quota.close_call(pod.uid)

    def _judge(self, request: RuledRequest) -> tuple[PodIdentity, Rule]:
        """Return the calling Pod and the rule that allows its call. Raises Refusal or _GivenUp."""
        # A client that has given up while it waited may have repeated its call already. This check comes
        # first, because a closed connection has no Pod, and so would look like one of a revoked Pod.
        if self._origin.writer.is_closing():
            raise _GivenUp

        pod = pod_of(self._origin.writer)
        rule = self._find_rule(pod, request)
        assert pod is not None, "no rule allows an unknown caller"
        return pod, rule

    async def _refuse(self, refusal: Refusal) -> None:
        self._is_refused = True
        self.record.error = str(refusal)
        self._origin.counters[refusal.reason.counter] += 1
        await self._connection.refuse(refusal.reason, f"credential-proxy: {refusal}\n".encode())

    def why_it_must_end(self) -> str:
        """Return why a call that waits or is open must end now, or "" if it may go on."""
        grant = self._grant
        if self._origin.writer.is_closing() and not self._is_refused:
            return _POD_HAS_GONE
        if grant is None:
            return ""

        pod = pod_of(self._origin.writer)
        current = self._vpc.secret.current
        if pod is not None and current is grant.configuration:
            return ""

        try:
            rule = self._find_rule(pod, grant.request)
        except Refusal as refusal:
            return f"the call was ended: {refusal}"
        # A new key in the same file ends nothing, so that a rotation interrupts no stream.
        if rule.key_file != grant.rule.key_file:
            return "the call was ended: its rule has another key_file now"
        if grant.rule.keeps_authorization and not rule.keeps_authorization:
            return "the call was ended: its rule no longer has keep_authorization"
        grant.configuration = current
        return ""

    def _find_rule(self, pod: PodIdentity | None, request: RuledRequest) -> Rule:
        current = self._vpc.secret.current
        return current.find_rule(pod, self._vpc.storage_key, self._origin.host, request.method, request.path)


def _describe_end(error: BaseException) -> str:
    if isinstance(error, ConnectionFailed):
        return _POD_HAS_GONE
    if isinstance(error, asyncio.CancelledError):
        return "the call was cut: it was idle for too long, or the service has stopped"
    return f"the proxy has failed with {type(error).__name__}"
