"""Questions about the cluster of `dns_cluster.py`, with the answers that they must get."""

from __future__ import annotations

from tests.services.dns.dns_cluster import SUFFIX

NODATA, NXDOMAIN = "NODATA", "NXDOMAIN"

TABLE = [
    # Services with an address
    ("dns-version.cluster.local.", "TXT", ['dns-version.cluster.local. TXT "1.1.0"']),
    ("dns-version.cluster.local.", "A", NODATA),
    (f"web.default.{SUFFIX}", "A", [f"web.default.{SUFFIX} A 10.96.0.10"]),
    (f"web.default.{SUFFIX}", "AAAA", NODATA),
    (f"web.default.{SUFFIX}", "MX", NODATA),
    (f"web.default.{SUFFIX}", "TXT", NODATA),
    (f"web.default.{SUFFIX}", "HTTPS", NODATA),
    (f"web.default.{SUFFIX}", "SOA", NODATA),
    # SRV of named ports
    (
        f"_http._tcp.web.default.{SUFFIX}",
        "SRV",
        [f"_http._tcp.web.default.{SUFFIX} SRV 0 100 80 web.default.{SUFFIX}"],
    ),
    (f"_http._tcp.web.default.{SUFFIX}", "A", NODATA),
    (f"_http._udp.web.default.{SUFFIX}", "SRV", NXDOMAIN),
    (f"_nope._tcp.web.default.{SUFFIX}", "SRV", NXDOMAIN),
    (f"_._tcp.web.default.{SUFFIX}", "SRV", NXDOMAIN),
    (f"_tcp.web.default.{SUFFIX}", "SRV", NODATA),
    (f"_udp.web.default.{SUFFIX}", "SRV", NXDOMAIN),
    # SRV of all ports, as CoreDNS has them
    (
        f"web.default.{SUFFIX}",
        "SRV",
        [f"web.default.{SUFFIX} SRV 0 50 {n} web.default.{SUFFIX}" for n in (80, 81)],
    ),
    (
        f"db.default.{SUFFIX}",
        "SRV",
        [f"db.default.{SUFFIX} SRV 0 50 13432 {host}.db.default.{SUFFIX}" for host in ("10-80-0-11", "db-0")],
    ),
    (
        f"db-0.db.default.{SUFFIX}",
        "SRV",
        [f"db-0.db.default.{SUFFIX} SRV 0 100 13432 db-0.db.default.{SUFFIX}"],
    ),
    (f"noports.default.{SUFFIX}", "SRV", NODATA),
    (f"sleeping.default.{SUFFIX}", "SRV", NXDOMAIN),
    (f"given-headless.default.{SUFFIX}", "SRV", NXDOMAIN),
    # PTR
    ("10.0.96.10.in-addr.arpa.", "PTR", [f"10.0.96.10.in-addr.arpa. PTR web.default.{SUFFIX}"]),
    ("10.0.96.10.in-addr.arpa.", "A", NODATA),
    (
        "10.0.80.10.in-addr.arpa.",
        "PTR",
        [
            f"10.0.80.10.in-addr.arpa. PTR {name}.default.{SUFFIX}"
            for name in ("10-80-0-10.noports", "db-0.db")
        ],
    ),
    ("14.0.80.10.in-addr.arpa.", "PTR", [f"14.0.80.10.in-addr.arpa. PTR 10-80-0-14.eager.default.{SUFFIX}"]),
    ("12.0.80.10.in-addr.arpa.", "PTR", NXDOMAIN),  # not ready
    ("20.0.96.10.in-addr.arpa.", "PTR", NXDOMAIN),  # a Service of another VPC
    ("96.10.in-addr.arpa.", "PTR", NODATA),
    ("97.10.in-addr.arpa.", "PTR", NXDOMAIN),
    # headless
    (f"db.default.{SUFFIX}", "A", [f"db.default.{SUFFIX} A 10.80.0.10", f"db.default.{SUFFIX} A 10.80.0.11"]),
    (f"db.default.{SUFFIX}", "AAAA", NODATA),
    (f"noports.default.{SUFFIX}", "A", [f"noports.default.{SUFFIX} A 10.80.0.{n}" for n in (10, 11)]),
    (f"sleeping.default.{SUFFIX}", "A", NXDOMAIN),
    (f"eager.default.{SUFFIX}", "A", [f"eager.default.{SUFFIX} A 10.80.0.14"]),
    (f"db-0.db.default.{SUFFIX}", "A", [f"db-0.db.default.{SUFFIX} A 10.80.0.10"]),
    (f"10-80-0-11.db.default.{SUFFIX}", "A", [f"10-80-0-11.db.default.{SUFFIX} A 10.80.0.11"]),
    (f"10-80-0-10.db.default.{SUFFIX}", "A", NXDOMAIN),  # this Pod has a hostname, which is used instead
    (f"db-0.noports.default.{SUFFIX}", "A", NXDOMAIN),  # the Pod's subdomain is another Service
    (f"10-80-0-12.db.default.{SUFFIX}", "A", NXDOMAIN),  # not ready
    (f"db-0.web.default.{SUFFIX}", "A", NXDOMAIN),
    (
        f"_pg._tcp.db.default.{SUFFIX}",
        "SRV",
        [
            f"_pg._tcp.db.default.{SUFFIX} SRV 0 50 13432 {host}.db.default.{SUFFIX}"
            for host in ("10-80-0-11", "db-0")
        ],
    ),
    # ExternalName
    (f"outside.default.{SUFFIX}", "CNAME", [f"outside.default.{SUFFIX} CNAME www.example.com."]),
    (f"x.outside.default.{SUFFIX}", "A", NXDOMAIN),
    (
        f"inside.default.{SUFFIX}",
        "A",
        [f"inside.default.{SUFFIX} CNAME web.default.{SUFFIX}", f"web.default.{SUFFIX} A 10.96.0.10"],
    ),
    (
        f"hop.default.{SUFFIX}",
        "A",
        [
            f"hop.default.{SUFFIX} CNAME inside.default.{SUFFIX}",
            f"inside.default.{SUFFIX} CNAME web.default.{SUFFIX}",
            f"web.default.{SUFFIX} A 10.96.0.10",
        ],
    ),
    (f"loop.default.{SUFFIX}", "A", [f"loop.default.{SUFFIX} CNAME loop.default.{SUFFIX}"]),
    # Pods by address
    ("10-80-0-13.other.pod.cluster.local.", "A", ["10-80-0-13.other.pod.cluster.local. A 10.80.0.13"]),
    ("10-80-0-13.other.pod.cluster.local.", "AAAA", NODATA),
    ("10-80-0-13.default.pod.cluster.local.", "A", NXDOMAIN),
    ("10-80-0-99.default-b.pod.cluster.local.", "A", NXDOMAIN),  # a Pod of another VPC
    ("10-80-0-250.default.pod.cluster.local.", "A", NXDOMAIN),
    ("10-80-0.default.pod.cluster.local.", "A", NXDOMAIN),
    ("010-80-0-13.other.pod.cluster.local.", "A", NXDOMAIN),
    # empty non-terminals
    ("cluster.local.", "A", NODATA),
    ("svc.cluster.local.", "A", NODATA),
    ("pod.cluster.local.", "A", NODATA),
    ("dns.cluster.local.", "A", NODATA),
    (f"default.{SUFFIX}", "A", NODATA),
    (f"many.{SUFFIX}", "A", NODATA),
    (f"hidden.{SUFFIX}", "A", NXDOMAIN),
    (f"nowhere.{SUFFIX}", "A", NXDOMAIN),
    # the apex
    ("cluster.local.", "NS", ["cluster.local. NS ns.dns.cluster.local."]),
    ("ns.dns.cluster.local.", "A", ["ns.dns.cluster.local. A 10.80.0.2"]),
    ("ns.dns.cluster.local.", "AAAA", NODATA),
    # too many labels, unknown names
    (f"a.b.c.web.default.{SUFFIX}", "A", NXDOMAIN),
    (f"a.web.default.{SUFFIX}", "A", NXDOMAIN),
    (f"web.nowhere.{SUFFIX}", "A", NXDOMAIN),
    ("web.default.cluster.local.", "A", NXDOMAIN),
    # policy
    (f"secret.hidden.{SUFFIX}", "A", NXDOMAIN),
    (f"given.default.{SUFFIX}", "A", [f"given.default.{SUFFIX} A 10.96.0.21"]),
    (f"given-to-some.default.{SUFFIX}", "A", NXDOMAIN),
    (f"given-headless.default.{SUFFIX}", "A", NXDOMAIN),  # its Pods cannot be reached from this VPC
    (f"b-0.given-headless.default.{SUFFIX}", "A", NXDOMAIN),
    ("98.0.80.10.in-addr.arpa.", "PTR", NXDOMAIN),
    # other reverse zones
    ("d.f.ip6.arpa.", "PTR", NODATA),
    ("1.0.0.0.d.f.ip6.arpa.", "PTR", NXDOMAIN),
    ("1.1.168.192.in-addr.arpa.", "PTR", NXDOMAIN),
    ("lb._dns-sd._udp.0.0.80.10.in-addr.arpa.", "PTR", NXDOMAIN),
]
