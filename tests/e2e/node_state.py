"""What juneau could leave on a node."""

from __future__ import annotations

from typing import Final

from e2e.cluster.client import Client

_SHOW: Final = """
{
  ip -br link | cut -d' ' -f1
  ip -4 route show table all
  ip rule
  tc qdisc show | grep -E 'clsact|ingress'
} | grep -vE 'veth|cni0'
# kube-proxy flushes the chains of a deleted Service, but removes them only at its next sync, within an hour.
nft list ruleset 2>&1 | grep -E 'juneau|169.254.77|14789' | grep -vE 'chain (service|endpoint)-'
find /etc/cni /opt/cni /sys/fs/bpf ! -name maps.debug ! -name progs.debug
find /run /var/lib /var/cache /tmp -maxdepth 1 -name '*juneau*' 2>/dev/null |
  while read -r found; do [ "$(ls -A "$found")" = state ] || echo "$found"; done
"""
"""Left out is what the cluster's own network makes for its Pods and Services. Filters need such a qdisc.
The kernel itself puts the two files `*.debug` into the BPF file system, which stays mounted. The
state of services stays too."""


def read(cluster: Client) -> set[str]:
    """Return a line for each interface, route, rule, place for filters, pinned map and file of each node."""
    found = {node.name: node.run("sh", "-c", _SHOW).stdout for node in cluster.nodes}
    return {f"{name}: {line}" for name, text in found.items() for line in text.splitlines()}
