"""What one version of the Secret allows. The service and the command `check` load it in the same way."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any, TypeAlias

from cryptography import x509

from juneau.services import PodIdentity
from juneau_credential_proxy import host_certificates, rules_file
from juneau_credential_proxy.credential import Credential, make_credential
from juneau_credential_proxy.forwarding import Route
from juneau_credential_proxy.path_rules import RequestPath
from juneau_credential_proxy.refusal import Reason, Refusal
from juneau_credential_proxy.rules_file import (
    FILE_NAME,
    HostEntry,
    InvalidEntry,
    Limits,
    Permission,
    RuleEntry,
)
from juneau_credential_proxy.upstream import Upstream, parse_cas

ReadFile: TypeAlias = Callable[[str], bytes | None]
"""Returns the content of a file of the Secret, or None if that file is missing or unreadable."""


@dataclass(frozen=True, slots=True)
class Rule:
    name: str
    """How messages name the rule, such as `rule 2 (shop/agent to api.example.com)`."""
    vpc_storage_key: str | None
    permissions: tuple[Permission, ...]
    credential: Credential
    upstream: Upstream

    def allows(self, method: str, path: RequestPath) -> bool:
        return any(each.method == method and each.path.matches(path) for each in self.permissions)

    def route(self) -> Route:
        credential = self.credential
        return Route(self.upstream, [(credential.header, credential.value)], credential.masks)


@dataclass(slots=True)
class Configuration:
    file_problem: str = ""
    """Why the file of rules as a whole is unusable, or "" if it is usable."""
    problems: list[str] = field(default_factory=list)
    """A message for each invalid entry or certificate."""
    limits: Limits = field(default_factory=Limits)
    rules: dict[tuple[str, str, str], list[Rule]] = field(default_factory=dict)
    """The valid rules by namespace, ServiceAccount and host, in the order of the file."""
    with_invalid_rule: set[tuple[str, str, str]] = field(default_factory=set)
    """The namespace, ServiceAccount and host of each invalid rule."""
    hosts_with_table: set[str] = field(default_factory=set)
    expiries: dict[str, datetime] = field(default_factory=dict)
    """When the certificate of each host expires."""

    def find_rule(
        self, pod: PodIdentity | None, storage_key: str, host: str, method: str, path: RequestPath
    ) -> Rule:
        """Return the first rule that allows a call, or raise Refusal. `storage_key` is the Pod's Vpc's."""
        if self.file_problem:
            raise Refusal(Reason.NO_RULES_FILE, f"the operator's {FILE_NAME} is missing or invalid")
        if pod is None:
            raise Refusal(Reason.UNKNOWN_CALLER, "the calling Pod is unknown, or its access is revoked")

        subject = pod.namespace, pod.service_account, host
        of_caller = self.rules.get(subject, ())
        of_vpc = [rule for rule in of_caller if rule.vpc_storage_key in (None, storage_key)]
        for rule in of_vpc:
            if rule.allows(method, path):
                return rule

        caller = f"ServiceAccount {pod.namespace}/{pod.service_account}"
        if of_vpc:
            message = f"no rule allows {caller} to {method} this path"
        elif of_caller:
            message = f"the rules of {caller} for {host} have the vpc_storage_key of another Vpc"
        else:
            message = f"no rule allows {caller} to call {host}"
        if subject in self.with_invalid_rule:
            message += " (one of its rules is invalid, and the operator's log says why)"
        raise Refusal(Reason.NO_RULE, message)


def load(read: ReadFile, trusted_by_pods: Sequence[x509.Certificate] = ()) -> Configuration:
    """Load the rules and the files that they name. What is invalid is recorded in the result, not raised.

    If the CAs that Pods trust are given, each host's certificate must be from one of them.
    """
    content = read(FILE_NAME)
    if content is None:
        return Configuration(file_problem=f"{FILE_NAME} is missing or unreadable")
    try:
        file = rules_file.parse_file(content)
    except InvalidEntry as error:
        return Configuration(file_problem=f"{FILE_NAME}: {error}")

    loaded = Configuration()
    try:
        loaded.limits = rules_file.parse_entry(Limits, file.limits)
    except InvalidEntry as error:
        loaded.problems.append(f"[limits] is invalid, so the defaults apply: {error}")

    upstreams = _load_upstreams(file.host, read, loaded.problems)
    loaded.hosts_with_table = set(upstreams)
    for number, given in enumerate(file.rule, 1):
        _add_rule(loaded, number, given, upstreams, read)

    for host in sorted({host for _, _, host in loaded.rules}):
        name = host_certificates.file_name(host)
        try:
            loaded.expiries[host] = host_certificates.check(host, read(name), trusted_by_pods)
        except ValueError as error:
            loaded.problems.append(f"{name}: {error}")
    return loaded


def _load_upstreams(
    tables: dict[str, Any], read: ReadFile, problems: list[str]
) -> dict[str, Upstream | None]:
    """Return the upstream server of each host that has a table, or None if that table is invalid."""
    upstreams: dict[str, Upstream | None] = {}
    for name, given in tables.items():
        host = name
        try:
            host = rules_file.parse_host(name)
            if host in upstreams:
                raise InvalidEntry("another table has the same host")
            if isinstance(given, dict) and any(isinstance(each, dict) for each in given.values()):
                raise InvalidEntry('put the whole name into quotes, as in [host."api.example.com"]')
            upstreams[host] = _load_upstream(host, rules_file.parse_entry(HostEntry, given), read)
        except ValueError as error:
            upstreams[host] = None
            problems.append(f'[host."{name:.253}"] is invalid: {error}')
    return upstreams


def _load_upstream(host: str, entry: HostEntry, read: ReadFile) -> Upstream:
    address, _, port = (entry.connect_to or f"{host}:443").rpartition(":")
    if entry.ca_file is None:
        return Upstream(host, address, int(port))

    content = read(entry.ca_file)
    if content is None:
        raise InvalidEntry(f"ca_file: the Secret has no readable file {entry.ca_file}")
    try:
        return Upstream(host, address, int(port), parse_cas(content))
    except ValueError:
        raise InvalidEntry(f"ca_file: {entry.ca_file} has no certificate in PEM") from None


def _add_rule(
    loaded: Configuration, number: int, given: object, upstreams: dict[str, Upstream | None], read: ReadFile
) -> None:
    # Even an invalid rule usually says whom it is for, which helps the operator to find it.
    fields = given if isinstance(given, dict) else {}
    namespace, account, host = (str(fields.get(key, "?")) for key in ("namespace", "service_account", "host"))
    name = f"rule {number} ({namespace:.63}/{account:.63} to {host:.100})"

    try:
        entry = rules_file.parse_entry(RuleEntry, given)
        upstream = upstreams.get(entry.host, Upstream(entry.host, entry.host, 443))
        if upstream is None:
            raise InvalidEntry("the table of its host is invalid")
        key = read(entry.key_file)
        if key is None:
            # The message omits the value, because the operator may have written the key itself there.
            raise InvalidEntry("key_file: the Secret has no readable file of this name")
        credential = make_credential(entry, key)
    except InvalidEntry as error:
        loaded.problems.append(f"{name} grants nothing: {error}")
        loaded.with_invalid_rule.add((namespace, account, host))
        return

    permissions = tuple(map(rules_file.parse_permission, entry.allow))
    rule = Rule(name, entry.vpc_storage_key, permissions, credential, upstream)
    loaded.rules.setdefault((entry.namespace, entry.service_account, entry.host), []).append(rule)
