"""The copy of resolv.conf in a sandbox, which follows the machine's.

A bind mount would not: network managers replace the file. So the parent reads it, and sends each new text.

A worker's copy names the cluster DNS instead, so that a service finds its database. It does so only while
that has a ready endpoint: at a node's start, or on a cluster without one, no lookup waits for it.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable, Iterator
from ipaddress import IPv4Address
from pathlib import Path
from typing import Final, NamedTuple

from juneau.linux import resolv_conf
from juneau.model import addressing
from juneau.model.cluster import DEFAULT_VPC, ClusterView, Item, Service

POLL_S: Final = 2.0
_RESOLV_CONF: Final = Path("/etc/resolv.conf")
_REAL_RESOLV_CONF: Final = Path("/run/systemd/resolve/resolv.conf")
_DNS_NAMESPACE: Final = "kube-system"
_DNS_SERVICES: Final = ("kube-dns", "coredns", "rke2-coredns-rke2-coredns")
"""The names that the cluster DNS's Service may have in `kube-system`, in the order in which they are tried.
Its address is never guessed: a tenant could take that.
"""


class ClusterDns(NamedTuple):
    address: IPv4Address
    domain: str
    is_ready: bool = True


class Texts(NamedTuple):
    of_node: str
    of_workers: str
    """The machine's resolv.conf without its loopback nameservers, which workers cannot reach. If none is
    left, systemd-resolved's list of upstream servers is used, or else "".
    """


class Copy:
    """The resolv.conf of a sandbox. The file stays open, because the sandboxed process may not open it to
    write.
    """

    def __init__(self) -> None:
        self._fd = -1
        self._text = ""
        self._is_worker = True
        self._texts = Texts("", "")
        self._cluster: ClusterDns | None = None

    def create(self, path: Path, *, is_worker: bool) -> None:
        self._fd = os.open(path, os.O_WRONLY | os.O_CREAT, 0o644)
        self._is_worker = is_worker
        self.update(read())

    def set_cluster_dns(self, cluster: ClusterDns | None) -> None:
        if cluster != self._cluster:
            self._cluster = cluster
            self.update(self._texts)

    def update(self, texts: Texts) -> bool:
        """Rewrite the sandbox's resolv.conf, and return whether its content has changed.

        `texts` has two versions of the machine's file: the whole one for the built-in services, and one
        without loopback nameservers for workers.
        """
        self._texts = texts
        text = with_cluster_dns(texts.of_workers, self._cluster) if self._is_worker else texts.of_node
        if self._fd < 0 or text == self._text:
            return False
        size = os.pwrite(self._fd, text.encode(), 0)
        os.ftruncate(self._fd, size)
        self._text = text
        return True


COPY: Final = Copy()
"""The resolv.conf of this process's sandbox."""


def cluster_dns(view: ClusterView, *, is_in_lab: bool) -> ClusterDns | None:
    """Return the cluster DNS that a worker uses, or None if the cluster has none.

    `is_in_lab` says whether the worker is in the network of a lab's node. There the address follows from the
    Service CIDR, and needs no Service.
    """
    if is_in_lab and view.service_cidr is not None:
        return ClusterDns(addressing.cluster_dns(view.service_cidr), view.domain)

    servers = list(candidates(view))
    ready = [server for server in servers if server.is_ready]
    return next(iter(ready or servers), None)


def candidates(view: ClusterView, named: IPv4Address | None = None) -> Iterator[ClusterDns]:
    """Yield the servers that may be the cluster DNS, the preferred one first. `named` is the address that the
    operator has configured.
    """
    if named is not None:
        yield ClusterDns(named, view.domain)  # it may be a node-local cache, which has no endpoints
        return

    for name in _DNS_SERVICES:
        service = view.services.get((_DNS_NAMESPACE, name))
        if service is None or service.cluster_ip is None or service.vpc != DEFAULT_VPC:
            continue
        slices = view.slices_by_service.get((_DNS_NAMESPACE, name), {}).values()
        is_ready = any(address.ready for endpoints in slices for address in endpoints.addresses)
        yield ClusterDns(service.cluster_ip, view.domain, is_ready)


def is_dns_service(item: Item) -> bool:
    return isinstance(item, Service) and item.namespace == _DNS_NAMESPACE and item.name in _DNS_SERVICES


def with_cluster_dns(text: str, cluster: ClusterDns | None) -> str:
    """Return the resolv.conf `text`, changed to use the cluster DNS. It is unchanged if `cluster` is None.

    `ndots` stays the node's, so an outside name is tried as it is before any namespace can capture it.
    """
    if cluster is None:
        return text

    node = resolv_conf.parse(text)
    if not cluster.is_ready:
        # Outside names still resolve. The name of a Service must fail, and not match a wildcard in one of the
        # node's domains.
        return node._replace(domains=["."]).text()

    # The node's domains come last, because a wildcard in one of them matches the name of every Service.
    domains = [f"svc.{cluster.domain}", cluster.domain, *(name for name in node.domains if name != ".")]
    # The node's servers are no fallback: after one lost query, they would deny that a Service exists.
    return node._replace(servers=[cluster.address], domains=domains).text()


async def watch(send: Callable[[Texts], None]) -> None:
    sent = None
    while True:
        await asyncio.sleep(POLL_S)
        texts = read()
        if texts != sent:
            send(texts)
            sent = texts


def read() -> Texts:
    text = resolv_conf.read_text(_RESOLV_CONF)
    return Texts(text, _without_loopback(text) or _without_loopback(resolv_conf.read_text(_REAL_RESOLV_CONF)))


def _without_loopback(text: str) -> str:
    """Return a resolv.conf without its loopback nameservers, or "" if no nameserver is left."""
    whole = resolv_conf.parse(text)
    servers = [server for server in whole.servers if not server.is_loopback]
    return whole._replace(servers=servers).text() if servers else ""
