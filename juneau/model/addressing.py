"""The address plan of a Subnet: the owner of each address, and its MAC. Admission, IPAM and services use it.

An *offset* counts addresses from the start of the Subnet: 10.80.0.3 has offset 3 in 10.80.0.0/24.

| offset | owner |
|---|---|
| 0, and the last | none: the network and broadcast addresses |
| 1 | the gateway |
| 2 | DNS |
| 3 | NTP, syslog and the HTTP proxy; reserved even if there is no such service |
| chosen by an installed service | that service |
| all others | Pods |
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from hashlib import blake2b
from ipaddress import IPv4Address, IPv4Network
from types import MappingProxyType
from typing import TYPE_CHECKING, Final, NamedTuple

from juneau.model.ids import Mac

if TYPE_CHECKING:
    from juneau.model.cluster import Subnet
    from juneau.model.virtual_service_settings import ServiceSettings

GATEWAY: Final = 1
DNS: Final = 2
NTP: Final = 3
SERVICES_LABEL: Final = "juneau"
"""The DNS label under which services have their names. For example, `ntp.juneau.cluster.local` resolves to
the address of the service `ntp` in the client's Subnet.
"""
_CLUSTER_DNS: Final = 10
METADATA: Final = tuple(map(IPv4Network, ("169.254.0.0/16", "100.100.100.200", "168.63.129.16")))
"""Link-local addresses, and the other addresses of clouds' metadata services, which serve credentials."""
PUBLIC_CAS: Final = "{public_cas}"
"""The placeholder for the public CAs in the text of a `PodFile`."""


class PodFile(NamedTuple):
    """A file that Pods need to find a service, for example /etc/chrony/chrony.conf."""

    path: str
    """The path of the file in the Pod's containers. A volume is mounted over the file's directory, which
    hides what the image has there.
    """
    text: str
    """The content of the file, in which `{address}` stands for the service's address.

    `{public_cas}` stands for the certificates of the public CAs, in PEM. Variables such as SSL_CERT_FILE
    replace the CAs that a program trusts, so a file with your own CA must contain the public ones too.
    """


class InstalledService(NamedTuple):
    """The properties of a service that the control plane needs."""

    name: str
    offset: int | None = None
    """The offset of the service's address in every Subnet. With None, IPAM allocates an address from each
    Subnet's pool when the Subnet is created.
    """
    pod_file: PodFile | None = None
    pod_env: Mapping[str, str] = MappingProxyType({})
    """Environment variables of new Pods, by name. In a value, `{address}` stands for the service's address,
    and `{domain}` for the cluster's DNS domain.
    """
    settings: type[ServiceSettings] | None = None
    """The model of the settings that operators can write. With None, they can only enable or disable the
    service.
    """

    def at(self, link_local: IPv4Address | None) -> InstalledService:
        """Return the service with `{link_local}` in its file and variables replaced by that address, or by
        `{address}` if it has none.
        """
        address = str(link_local or "{address}")
        pod_env = {name: value.replace("{link_local}", address) for name, value in self.pod_env.items()}
        file = self.pod_file and self.pod_file._replace(
            text=self.pod_file.text.replace("{link_local}", address)
        )
        return self._replace(pod_file=file, pod_env=pod_env)


def cluster_dns(service_cidr: IPv4Network) -> IPv4Address:
    """Return the ClusterIP of the DNS server for ordinary Pods. As in kubeadm and kind, it has offset 10 in
    the Service CIDR, for example 10.96.0.10.
    """
    return service_cidr[_CLUSTER_DNS]


def service_address(cidr: IPv4Network, offset: int) -> IPv4Address | None:
    """Return the address at `offset`, or None if no service can use it, because it is the network's, the
    gateway's or the broadcast address, or lies outside `cidr`.
    """
    return cidr[offset] if GATEWAY < offset < cidr.num_addresses - 1 else None


def reserved(cidr: IPv4Network, services: Iterable[InstalledService] = ()) -> Mapping[IPv4Address, str]:
    """Return the addresses that are never allocated to a Pod, each with a name of its owner for messages,
    such as "the gateway" or "service syslog". Only those of `services` that have a fixed offset are included.
    """
    owners = {s.offset: f"service {s.name}" for s in services if s.offset is not None}
    owners |= {GATEWAY: "the gateway", DNS: "DNS"}
    owners.setdefault(NTP, "NTP")
    found = {cidr[offset]: owner for offset, owner in owners.items() if offset < cidr.num_addresses}
    return found | {cidr.network_address: "the network", cidr.broadcast_address: "broadcast"}


def first_free(
    cidr: IPv4Network, taken: Iterable[IPv4Address], services: Iterable[InstalledService] = ()
) -> IPv4Address:
    """Return the lowest address of `cidr` that is neither in `taken` nor reserved. Raises ValueError if there
    is none.
    """
    used = {int(ip) for ip in taken} | {int(ip) for ip in reserved(cidr, services)}
    for ip in range(int(cidr.network_address), int(cidr.broadcast_address) + 1):
        if ip not in used:
            return IPv4Address(ip)
    raise ValueError(f"allocate an address of {cidr}: all are taken")


# MAC addresses are the same on every node and after every restart.


def gateway_mac(subnet: str) -> Mac:
    return _mac(b"\x02", "gateway", subnet)


def pod_mac(address: IPv4Address) -> Mac:
    """Return the MAC of a Pod: 0a:58, followed by the four bytes of its address.

    So a new Pod has the MAC of an earlier one with its address, which stays in ARP caches for about a minute.
    """
    return Mac(b"\x0a\x58" + address.packed)


def service_mac(vpc: str, subnet: str, offset: int) -> Mac:
    """Return the MAC of the virtual address at `offset`, which all services at that address share.

    The first byte is 0a, so that the MAC differs from every stamp, which begins with 02:4a. A stamp is the
    tenant and the Pod's interface, which BPF writes into the Ethernet addresses.
    """
    return _mac(b"\x0a", vpc, subnet, str(offset))


def service_mac_at(subnet: Subnet, ip: IPv4Address) -> Mac:
    """Return the MAC for a service's address `ip` in the Subnet."""
    return service_mac(subnet.vpc, subnet.name, int(ip) - int(subnet.cidr.network_address))


def _mac(first_byte: bytes, *names: str) -> Mac:
    """Return a MAC that consists of `first_byte` and a hash of `names`.

    `first_byte` must have the bit for locally administered addresses, and not the multicast bit.
    """
    return Mac(first_byte + blake2b("\0".join(names).encode(), digest_size=5).digest())
