"""One call of a Pod: it is counted against the VPC's quotas, judged by the rules, and logged."""

from __future__ import annotations

import asyncio
from collections import Counter
from dataclasses import dataclass
from typing import Final

import h11

from juneau.services import Draining, PodIdentity
from juneau_credential_proxy import request_checks
from juneau_credential_proxy.call_log import CallLog, CallRecord
from juneau_credential_proxy.client_connection import ClientConnection
from juneau_credential_proxy.configuration import Configuration, Rule
from juneau_credential_proxy.http_connection import ConnectionFailed
from juneau_credential_proxy.quotas import VpcQuota
from juneau_credential_proxy.refusal import Reason, Refusal
from juneau_credential_proxy.request_checks import CheckedRequest
from juneau_credential_proxy.rule_checks import RuledRequest, prepare_for_rules
from juneau_credential_proxy.secret_watch import SecretWatch

POD_HAS_GONE: Final = "the Pod has closed the connection"
_ABOVE_RATE_DELAY_S: Final = 1.0
"""A refusal above the rate is delayed, so that a client which retries in a loop costs little."""


@dataclass(slots=True)
class VpcState:
    """What the calls of one VPC have in common."""

    storage_key: str
    secret: SecretWatch
    quota: VpcQuota
    log: CallLog
    draining: Draining


@dataclass(slots=True)
class _Grant:
    request: RuledRequest
    rule: Rule
    configuration: Configuration
    """The configuration that was last found to allow the call."""


class Call:
    def __init__(
        self,
        vpc: VpcState,
        connection: ClientConnection,
        pod: PodIdentity | None,
        host: str,
        counters: Counter[str],
    ) -> None:
        self._vpc = vpc
        self._connection = connection
        self._host = host
        self._counters = counters
        self._grant: _Grant | None = None
        self.record = CallRecord(pod, host)

    async def answer(self, head: h11.Request | Refusal) -> None:
        """`head` is a Refusal if the request is not valid HTTP. Raises ConnectionFailed."""
        record = self.record
        if isinstance(head, h11.Request):
            record.method = head.method.decode()
            record.path = request_checks.path_text(head.target)

        if self._vpc.log.is_full or not self._vpc.quota.take_call():
            self._vpc.log.count_above_rate(record.pod)
            await asyncio.sleep(_ABOVE_RATE_DELAY_S)
            rate = self._vpc.secret.current.limits.calls_per_second
            await self._refuse(Refusal(Reason.RATE, f"this VPC may make {rate} calls a second on this node"))
            return

        try:
            if isinstance(head, Refusal):
                raise head
            await self._forward(request_checks.check(head, self._host))
        except Refusal as refusal:
            await self._refuse(refusal)
        except BaseException as error:
            record.error = record.error or _describe_end(error)
            raise
        finally:
            record.status = self._connection.status
            self._vpc.log.add(record)

    async def _forward(self, checked: CheckedRequest) -> None:
        record = self.record
        record.method = checked.method
        request = prepare_for_rules(checked)
        rule = self._find_rule(record.pod, request)
        assert record.pod is not None, "no rule allows an unknown caller"

        with self._vpc.quota.open_call(record.pod.uid):
            record.key_file = rule.credential.key_file
            self._counters["forwarded"] += 1
            self._grant = _Grant(request, rule, self._vpc.secret.current)
            try:
                await self._connection.forward(request.forwarded, rule.route())
            finally:
                self._grant = None

    async def _refuse(self, refusal: Refusal) -> None:
        self.record.error = str(refusal)
        self._counters[refusal.reason.counter] += 1
        await self._connection.refuse(refusal.reason, f"credential-proxy: {refusal}\n".encode())

    @property
    def is_open(self) -> bool:
        return self._grant is not None

    def why_no_longer_allowed(self, pod: PodIdentity | None) -> str:
        """Return why the call must end now, or "". `pod` is the caller's present identity."""
        grant = self._grant
        current = self._vpc.secret.current
        if grant is None or (pod is not None and current is grant.configuration):
            return ""

        try:
            rule = self._find_rule(pod, grant.request)
        except Refusal as refusal:
            return f"the call was ended: {refusal}"
        # A new key in the same file ends nothing, so that a rotation interrupts no stream.
        if rule.credential.key_file != grant.rule.credential.key_file:
            return "the call was ended: its rule has another key_file now"
        grant.configuration = current
        return ""

    def _find_rule(self, pod: PodIdentity | None, request: RuledRequest) -> Rule:
        current = self._vpc.secret.current
        return current.find_rule(pod, self._vpc.storage_key, self._host, request.method, request.path)


def _describe_end(error: BaseException) -> str:
    if isinstance(error, ConnectionFailed):
        return POD_HAS_GONE
    if isinstance(error, asyncio.CancelledError):
        return "the call was cut: it was idle for too long, or the service has stopped"
    return f"the proxy has failed with {type(error).__name__}"
