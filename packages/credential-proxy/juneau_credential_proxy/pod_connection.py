"""A Pod's connection to the proxy, and what the connections of one VPC have in common."""

from __future__ import annotations

import asyncio
from collections import Counter
from dataclasses import dataclass, field

from juneau.services import Draining, pod_of
from juneau_credential_proxy.call_log import Caller, CallLog, CallRecord
from juneau_credential_proxy.quotas import VpcQuota
from juneau_credential_proxy.secret_watch import SecretWatch


@dataclass(slots=True)
class VpcState:
    storage_key: str
    secret: SecretWatch
    quota: VpcQuota
    log: CallLog
    draining: Draining


@dataclass(slots=True)
class PodConnection:
    vpc: VpcState
    writer: asyncio.StreamWriter
    counters: Counter[str]
    owner: Caller
    """The Pod that had the client's address when the connection began."""
    host: str = ""
    """The name for which the Pod has asked in TLS, or "" if it has named none yet."""
    _caller: Caller = field(init=False)

    def __post_init__(self) -> None:
        self._caller = self.owner
        self.find_caller()

    def find_caller(self) -> Caller:
        """Name the Pod for the log, even if its access is revoked. Rules must use `pod_of` instead."""
        pod = pod_of(self.writer)
        if pod is not None:
            self._caller = Caller.of(pod)
        elif not self.writer.is_closing():  # a closed TLS connection forgets its Pod, which is no revocation
            self._caller = self.owner
        return self._caller

    def log_without_call(self, counter: str, cause: str) -> None:
        """Log a connection that has ended before its first request. Its line counts as a call."""
        self.counters[counter] += 1
        if self.vpc.quota.take_call():
            self.vpc.log.add(CallRecord(self.find_caller(), self.host[:253] or None, error=cause))
        else:
            self.vpc.log.count_above_rate(self.find_caller())
