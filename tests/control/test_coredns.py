"""juneau's DNS answers like CoreDNS for the same objects of an API server, except for ACCEPTED."""

from __future__ import annotations

import json
import random
import re
import subprocess
from collections import Counter
from collections.abc import Iterator
from contextlib import closing, suppress
from fnmatch import fnmatchcase
from http.client import HTTPConnection
from ipaddress import IPv4Network
from itertools import count, product
from os import environ
from pathlib import Path
from typing import Final, NamedTuple

import dns.asyncquery
import dns.flags
import dns.message
import dns.query
import dns.rcode
import dns.reversename
import pytest
from hypothesis import Phase, given, settings
from hypothesis import strategies as st

from bench.peers.process import CACHE
from e2e.control_plane import SERVICE_CIDR, ControlPlane, free_port
from juneau.control.api import resources as res
from juneau.control.api.graph.object_index import Objects
from juneau.control.store.client import ApiStore
from juneau.control.store.cluster_connection import ClusterConnection
from juneau.model.ids import TenantId
from juneau.services.built_in.dns.resolver import Resolver
from juneau.services.built_in.dns.settings import ResolverSettings
from tests.stand_ins.node_view import view
from tests.timing.waiting import WAIT_TIMEOUT_S, wait_until

PROGRAM: Final = CACHE / "coredns-v1.15.0/coredns"
pytestmark = [
    pytest.mark.api,
    pytest.mark.skipif(not PROGRAM.exists(), reason=f"no {PROGRAM}: run bench/prepare, which builds it"),
]

OBJECTS: Final = Path(__file__).with_name("coredns_objects.yaml")
COREFILE: Final = """
.:{port} {{
  bind 127.0.0.1
  ready 127.0.0.1:{ready}
  hosts /dev/null example.com {{
    192.0.2.1 www.example.com
  }}
  kubernetes cluster.local in-addr.arpa {{
    kubeconfig {kubeconfig}
    pods verified
  }}
}}
"""
NETWORK: Final = (
    res.BOOTSTRAP_VPC.model_copy(update={"status": res.VpcStatus(vpc_id=1)}),
    res.Subnet.model_validate(
        {
            "metadata": {"name": "default"},
            "spec": {"vpc": "default", "cidr": "10.244.0.0/16"},
            "status": {"vni": 1},
        }
    ),
    res.NetworkInterface.model_validate(
        {
            "metadata": {"name": "pod.eth0", "namespace": "shop"},
            "spec": {"podRef": {"name": "pod"}, "subnet": "default"},
            "status": {"address": "10.244.0.9", "macAddress": "0a:00:00:00:00:09"},
        }
    ),
)
"""What juneau's controllers make."""

TYPES: Final = "A AAAA SRV PTR TXT MX CNAME SOA NS"
NAMES: Final = """
web *.web web-0.web _http._tcp.web _http._udp.web _dns._udp.web _tel._sctp.web _nope._tcp.web _._tcp.web
_tcp.web _udp.web http.tcp.web a.b.c.web unnamed _._tcp.unnamed _tcp.unnamed db db-0.db db-5.db twin.db
late.db 10-244-0-13.db 10-244-0-10.db _pg._tcp.db _stats._tcp.db _tcp.db _pg._tcp.db-0.db unnamed-headless
10-244-0-16.unnamed-headless _tcp.unnamed-headless portless alone.portless _tcp.portless sleeping
tired.sleeping _x._tcp.sleeping eager early.eager _x._tcp.eager nobody _x._tcp.nobody six v6.six _x._tcp.six
outside x.outside _http._tcp.outside inside _http._tcp.inside hop loop dangling nothing a.nothing
cluster.local. svc.cluster.local. pod.cluster.local. dns.cluster.local. ns.dns.cluster.local.
dns-version.cluster.local. nothing.cluster.local. web.shop.cluster.local.
kubernetes.default.svc.cluster.local. shop.svc.cluster.local. empty.svc.cluster.local.
default.svc.cluster.local. nowhere.svc.cluster.local. web.nowhere.svc.cluster.local. shop.pod.cluster.local.
empty.pod.cluster.local. nowhere.pod.cluster.local. x.shop.pod.cluster.local.
10-244-0-9.shop.pod.cluster.local. 10-244-0-9.empty.pod.cluster.local. 10-244-0-99.shop.pod.cluster.local.
10.1.96.10.in-addr.arpa. 11.1.96.10.in-addr.arpa. 10.0.244.10.in-addr.arpa. 11.0.244.10.in-addr.arpa.
13.0.244.10.in-addr.arpa. 14.0.244.10.in-addr.arpa. 20.0.244.10.in-addr.arpa. 30.0.244.10.in-addr.arpa.
40.0.244.10.in-addr.arpa. 5.0.244.10.in-addr.arpa. 9.0.244.10.in-addr.arpa. 96.10.in-addr.arpa.
6.0.244.10.in-addr.arpa. 10-244-0-6.web 99.99.99.10.in-addr.arpa.
"""
"""Names without a final dot are below shop.svc.cluster.local."""

ACCEPTED: Final = {
    # Names and records that the Kubernetes DNS specification does not have
    "a Pod's name has no ports; CoreDNS gives it an SRV record with port 0": """
        SRV | NODATA | SRV | 10-244-0-9.shop.pod.cluster.local.""",
    "names of ports only have SRV records": """
        A | NODATA | A | _http._tcp.web _dns._udp.web _pg._tcp.db _stats._tcp.db _x._tcp.eager""",
    "unnamed ports have no name": "* | NXDOMAIN | * | _._tcp.web _._tcp.unnamed",
    "the names of port and protocol begin with an underscore": "* | NXDOMAIN | * | http.tcp.web",
    "behind a ClusterIP, only endpoints with a hostname have a PTR record": """
        PTR | NXDOMAIN | PTR | 6.0.244.10.in-addr.arpa.""",
    # What juneau does not carry or show
    "Pods cannot reach SCTP ports of Services through juneau": "* | NXDOMAIN | * | _tel._sctp.web",
    "juneau has no IPv6": "* | NXDOMAIN | * | six v6.six _x._tcp.six",
    "a VPC sees no Namespace in which it has no Pod and may call no Service": """
        NODATA | NXDOMAIN | * | empty.svc.cluster.local. empty.pod.cluster.local.""",
    # Where CoreDNS does not follow an RFC
    "RFC 2308 2.1: the name does not exist, whatever the type": "NODATA | NXDOMAIN | SOA | *.",
    "RFC 2308 2.2: the name exists, with records of another type": """
        NXDOMAIN | NODATA | * | dns-version.cluster.local.
        NXDOMAIN | NODATA | PTR TXT | ns.dns.cluster.local.
        NXDOMAIN | NODATA | A AAAA SRV TXT MX CNAME NS | 1?.1.96.10.in-addr.arpa.
        NXDOMAIN | NODATA | A AAAA SRV TXT MX CNAME NS | 1[013].0.244.10.in-addr.arpa.
        NXDOMAIN | NODATA | A AAAA SRV TXT MX CNAME NS | [24]0.0.244.10.in-addr.arpa.
        NXDOMAIN | NODATA | A AAAA SRV TXT MX CNAME NS | 5.0.244.10.in-addr.arpa.""",
    "RFC 8020: the name exists, because there are names below it": """
        NXDOMAIN | NODATA | * | _tcp.web _udp.web _tcp.db dns.cluster.local. 96.10.in-addr.arpa.
        NXDOMAIN | NODATA | TXT | cluster.local. svc.cluster.local. pod.cluster.local. shop.svc.cluster.local.
        NXDOMAIN | NODATA | TXT | default.svc.cluster.local. shop.pod.cluster.local.""",
    "RFC 4343: CoreDNS finds this name only in lower case": """
        NXDOMAIN | NODATA | AAAA SRV MX CNAME NS | ns.dns.cluster.local.
        NXDOMAIN | A | A | ns.dns.cluster.local.""",
    "RFC 1034 3.6.2: an alias is returned for every type": """
        NODATA | CNAME | TXT MX SOA NS | outside inside hop
        NODATA | CNAME | SRV | outside
        NODATA | CNAME SRV | SRV | inside hop
        NODATA | CNAME | AAAA PTR | inside hop""",
    "RFC 6604 3: the code says whether the alias's target exists": """
        NODATA | CNAME NXDOMAIN | A AAAA SRV PTR TXT MX SOA NS | dangling""",
    # Others
    "juneau compresses fewer names, so without EDNS the last additional address does not fit": """
        SRV | SRV | SRV | db""",
    "juneau returns each alias of a loop once, which shows the mistake": """
        NODATA | CNAME | A AAAA SRV PTR TXT MX SOA NS | loop""",
    "juneau asks this CoreDNS for www.example.com, and its plugin `hosts` fails for PTR": """
        NODATA | CNAME SERVFAIL | PTR | outside""",
    "CoreDNS does not name itself when it listens on loopback": """
        NODATA | NS | NS | cluster.local.
        NODATA | A | A | ns.dns.cluster.local.""",
}
"""By reason: CoreDNS's outcome, juneau's outcome, types and names. They are patterns of `fnmatch`."""


class Rule(NamedTuple):
    """A difference in many answers: `pattern` is replaced in the lines of both before they are compared."""

    pattern: str
    replacement: str
    reason: str


RULES: Final = (
    Rule("^flag RA$", "", "juneau offers recursion in every answer, CoreDNS not in its own"),
    Rule(
        r"(SRV 0) \d+",
        r"\1 WEIGHT",
        "CoreDNS counts other ports and addresses too; all weights are equal in both",
    ),
    Rule(
        r"^authority (10\.)?in-addr\.arpa\. 5 SOA \S+ \S+",
        "authority REVERSE 5 SOA",
        "juneau has one reverse zone per private network, so that upstream servers answer for all others",
    ),
    Rule(r"^answer web\..* SRV .* 5060 .*", "", "Pods cannot reach SCTP ports of Services through juneau"),
    Rule("28800 TXT", "5 TXT", "juneau has one TTL for all names of the cluster"),
)


def absolute(name: str) -> str:
    return name if name.endswith(".") else f"{name}.shop.svc.cluster.local."


class Asked(NamedTuple):
    name: str
    rtype: str
    theirs: frozenset[str]
    ours: frozenset[str]


def lines(message: dns.message.Message) -> frozenset[str]:
    """Return what is compared. The order of records, serials, and the letter case of names do not count."""
    found = {f"rcode {dns.rcode.to_text(message.rcode())}"}
    found |= {f"flag {flag}" for flag in dns.flags.to_text(message.flags).split()}
    if message.edns >= 0:
        found.add(f"edns {message.payload} {dns.flags.edns_to_text(message.ednsflags)}")
    for title, section in zip(("answer", "authority", "additional"), message.sections[1:], strict=True):
        for rrset in section:
            owner, rtype = str(rrset.name).lower(), rrset.rdtype.name
            for data in rrset:
                text = str(data.replace(serial=0) if rtype == "SOA" else data).lower()
                found.add(f"{title} {owner} {rrset.ttl} {rtype} {text}")
    return frozenset(found)


def alike(found: frozenset[str], rules: tuple[Rule, ...] = RULES) -> frozenset[str]:
    for rule in rules:
        found = frozenset(re.sub(rule.pattern, rule.replacement, line) for line in found)
    return found - {""}


def flags(found: frozenset[str]) -> set[str]:
    return {line for line in alike(found) if line.startswith(("flag", "edns"))}


def outcome(found: frozenset[str]) -> str:
    """Return the types of the records in the answer, then NXDOMAIN or another error; or NODATA."""
    rtypes = sorted({line.split()[3] for line in found if line.startswith("answer")})
    (rcode,) = (line.split()[1] for line in found if line.startswith("rcode"))
    return " ".join(rtypes + [rcode] * (rcode != "NOERROR")) or "NODATA"


@pytest.fixture(scope="module")
def plane(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ControlPlane]:
    plane = ControlPlane(tmp_path_factory.mktemp("coredns"), Path(environ["KUBEBUILDER_ASSETS"]))
    try:
        plane.start()
        plane.kubectl("apply", "--server-side", "-f", str(OBJECTS))
        status = '{"status": {"podIP": "10.244.0.9", "podIPs": [{"ip": "10.244.0.9"}], "phase": "Running"}}'
        plane.kubectl("patch", "pod", "pod", "-n", "shop", "--subresource=status", "-p", status)
        yield plane
    finally:
        plane.stop()


async def objects_of(plane: ControlPlane) -> Objects:
    found = Objects()
    for resource in NETWORK:
        found.put(resource)
    async with ApiStore(ClusterConnection(plane.admin)) as store:
        for kind in (res.Namespace, res.Service, res.EndpointSlice, res.Pod):
            for resource in (await store.list(kind)).items:
                found.put(resource)
    return found


@pytest.fixture(scope="module")
def coredns(plane: ControlPlane) -> Iterator[int]:
    """Start CoreDNS. Return its port."""
    port, ready = free_port(), free_port()
    corefile = plane.folder / "Corefile"
    corefile.write_text(COREFILE.format(port=port, ready=ready, kubeconfig=plane.admin))
    with (plane.folder / "coredns.log").open("wb") as log:
        command = ["setpriv", "--pdeathsig", "KILL", PROGRAM, "-conf", corefile]
        process = subprocess.Popen(command, stdout=log, stderr=log)
    try:
        wait_until(lambda: is_ready(ready))
        # It may be ready before it listens. It logs its address afterwards.
        wait_until(lambda: f".:{port} on 127.0.0.1" in Path(log.name).read_text())
        yield port
    finally:
        process.terminate()
        process.wait()


def is_ready(port: int) -> bool:
    """Return whether CoreDNS knows all objects."""
    with suppress(OSError), closing(HTTPConnection("127.0.0.1", port)) as connection:
        connection.request("GET", "/ready")
        return connection.getresponse().status == 200
    return False


async def ask_both(plane: ControlPlane, port: int) -> list[Asked]:
    found = view(await objects_of(plane), service_cidr=IPv4Network(SERVICE_CIDR))
    settings = ResolverSettings(upstreams=(f"127.0.0.1:{port}",), finds_loops=False)
    resolver = Resolver(settings, lambda: found, clock=lambda: 1000.0, rng=random.Random(1))
    asked = []
    try:
        names, cases = map(absolute, NAMES.split()), (str.lower, str.title)
        for name, rtype, case, edns in product(names, TYPES.split(), cases, (False, True)):
            query = dns.message.make_query(case(name), rtype, use_edns=edns, payload=1232)
            theirs = await dns.asyncquery.udp(query, "127.0.0.1", WAIT_TIMEOUT_S, port)
            wire = resolver.resolve(query.to_wire(), TenantId(1, 1), "10.244.0.9", Counter())
            assert wire is not None
            ours = dns.message.from_wire(await wire() if callable(wire) else wire)
            assert str(ours.question[0]) == str(theirs.question[0]) == str(query.question[0])
            asked.append(Asked(name, rtype, lines(theirs), lines(ours)))
    finally:
        resolver.close()
    return asked


async def test_answers_differ_only_as_accepted(plane: ControlPlane, coredns: int):
    asked = await ask_both(plane, coredns)
    same = [each for each in asked if alike(each.theirs) == alike(each.ours)]
    accepted = {
        (theirs, ours, rtype, absolute(name))
        for row in "\n".join(ACCEPTED.values()).split("\n")
        if row
        for theirs, ours, rtypes, names in [row.strip().split(" | ")]
        for rtype, name in product(rtypes.split(), names.split())
    }
    used, new = set(), []
    for each in asked:
        if alike(each.theirs) != alike(each.ours):
            found = (outcome(each.theirs), outcome(each.ours), each.rtype, each.name)
            matching = {row for row in accepted if all(map(fnmatchcase, found, row))}
            used |= matching
            if not matching or flags(each.theirs) != flags(each.ours):
                new.append((*found, sorted(alike(each.theirs) ^ alike(each.ours))))
    assert not new, "not in ACCEPTED:\n" + "\n".join(sorted(set(map(str, new))))
    assert not accepted - used, "in ACCEPTED, but no longer different"
    for rule in RULES:
        others = tuple(other for other in RULES if other is not rule)
        assert any(alike(each.theirs, others) != alike(each.ours, others) for each in same), rule


# Drawn objects and queries

PORT_NAMES: Final = ("http", "pg", "dns")
HOSTNAMES: Final = ("a", "b", "http", "tcp")
HOSTS: Final = range(1, 6)
"""The last octets of the endpoints' addresses."""
_NUMBERS: Final = count(1)


def ports(min_size: int):
    """Only a single port may be unnamed."""
    fields = {"port": st.sampled_from([53, 80, 5432]), "protocol": st.sampled_from(["TCP", "UDP"])}
    named = st.fixed_dictionaries(fields | {"name": st.sampled_from(PORT_NAMES)})
    unique = (lambda port: port["name"], lambda port: (port["port"], port["protocol"]))
    return st.lists(named, min_size=min_size, max_size=3, unique_by=unique) | st.tuples(
        st.fixed_dictionaries(fields)
    )


ENDPOINT: Final = st.fixed_dictionaries(
    {"addresses": st.sampled_from(HOSTS)},
    optional={
        "hostname": st.sampled_from(HOSTNAMES),
        "conditions": st.fixed_dictionaries(
            {}, optional=dict.fromkeys(("ready", "serving", "terminating"), st.booleans())
        ),
    },
)
SLICES: Final = st.lists(st.tuples(ports(0), st.lists(ENDPOINT, max_size=4)), max_size=3)
SPEC: Final = st.fixed_dictionaries(
    {"clusterIP": st.just("None"), "ports": ports(0)}
) | st.fixed_dictionaries({"ports": ports(1)})
LABEL: Final = st.sampled_from(
    [*HOSTNAMES, *(f"_{name}" for name in (*PORT_NAMES, "tcp", "udp")), *(f"IP-{host}" for host in HOSTS)]
)
PREFIXES: Final = [
    (),
    *((name,) for name in (*HOSTNAMES, *(f"IP-{host}" for host in HOSTS))),
    *product((f"_{name}" for name in PORT_NAMES), ("_tcp", "_udp")),
]
"""The labels before a Service's name that each example asks for. IP: the first three octets."""


def documents(namespace: str, network: str, services) -> Iterator[dict]:
    """The Service `last` comes last, so CoreDNS has seen all objects when it resolves."""
    last = {"clusterIP": "None"}, [((), [{"addresses": 99}])]
    yield {"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": namespace}}
    for name, (spec, slices) in [*((f"s{n}", each) for n, each in enumerate(services)), ("last", last)]:
        metadata = {"name": name, "namespace": namespace}
        yield {"apiVersion": "v1", "kind": "Service", "metadata": metadata, "spec": spec}
        for number, (found, endpoints) in enumerate(slices):
            yield {
                "apiVersion": "discovery.k8s.io/v1",
                "kind": "EndpointSlice",
                "metadata": metadata
                | {"name": f"{name}-{number}", "labels": {"kubernetes.io/service-name": name}},
                "addressType": "IPv4",
                "ports": found,
                "endpoints": [each | {"addresses": [f"{network}.{each['addresses']}"]} for each in endpoints],
            }


def pointers(found: frozenset[str]) -> set[tuple[str, str]]:
    """Return the first two labels of each PTR record's target."""
    return set(re.findall(r" PTR ([^.]+)\.([^.]+)", "\n".join(found)))


def is_accepted(asked: Asked, with_ip: set[str]) -> bool:
    """Return whether a difference is an accepted one. `with_ip`: the Services that have a ClusterIP."""
    first, second = asked.name.split(".")[:2]
    theirs, ours = outcome(asked.theirs), outcome(asked.ours)
    if asked.rtype == "PTR":
        wanted = {
            (host, service)
            for host, service in pointers(asked.theirs)
            if host in HOSTNAMES or service not in with_ip
        }
        return wanted != pointers(asked.theirs) and wanted == pointers(asked.ours)
    if theirs == ours == "SRV":
        # If a host has addresses with other ports, CoreDNS adds only a part of its A records (RFC 2181 5).
        more = alike(asked.ours) - alike(asked.theirs)
        return alike(asked.theirs) < alike(asked.ours) and all(line.startswith("additional") for line in more)
    if first in ("_tcp", "_udp") and (theirs, ours) == ("NXDOMAIN", "NODATA"):
        return True  # there are names below it
    if first.startswith("_") and second in ("_tcp", "_udp"):
        return (theirs, ours) == ("A", "NODATA")  # names of ports only have SRV records
    return second in ("tcp", "_tcp", "_udp") and ours == "NXDOMAIN"  # both labels need their underscore


# Shrinking would take minutes, because each example goes through the API server.
@settings(max_examples=max(50, settings().max_examples // 20), phases=[Phase.generate])
@given(
    services=st.lists(st.tuples(SPEC, SLICES), min_size=1, max_size=3),
    prefixes=st.lists(st.lists(LABEL, min_size=1, max_size=3), max_size=8),
)
def test_drawn_objects_give_the_same_answers(plane: ControlPlane, coredns: int, services, prefixes):
    number = next(_NUMBERS)  # the objects of earlier examples stay
    namespace, network = f"drawn-{number}", f"10.{128 + number // 256}.{number % 256}"
    wanted = {"apiVersion": "v1", "kind": "List", "items": list(documents(namespace, network, services))}
    plane.kubectl("create", "-f", "-", text=json.dumps(wanted))
    stored = json.loads(plane.kubectl("get", "services,endpointslices", "-n", namespace, "-o=json").stdout)
    objects = Objects()
    for resource in (*NETWORK[:2], *(res.BY_KIND[i["kind"]].model_validate(i) for i in stored["items"])):
        objects.put(resource)
    found = view(objects, service_cidr=IPv4Network(SERVICE_CIDR))
    resolver = Resolver(ResolverSettings(upstreams=()), lambda: found)

    def ask(name: str, rtype: str) -> Asked:
        query = dns.message.make_query(name, rtype)
        theirs = dns.query.tcp(query, "127.0.0.1", WAIT_TIMEOUT_S, coredns)
        ours = resolver.resolve(query.to_wire(), TenantId(1, 1), "10.244.0.9", Counter(), tcp=True)
        return Asked(name, rtype, lines(theirs), lines(dns.message.from_wire(ours)))

    domain = f"{namespace}.svc.cluster.local."
    wait_until(lambda: outcome(ask(f"last.{domain}", "A").theirs) == "A")
    names = {
        ".".join((*prefix, f"s{n}", domain)).replace("IP", network.replace(".", "-"))
        for prefix, n in product((*PREFIXES, *prefixes), range(len(services)))
    }
    addresses = [f"{network}.{host}" for host in HOSTS]
    addresses += [str(each.cluster_ip) for each in found.services.values() if each.cluster_ip]
    asked = [ask(name, rtype) for name, rtype in product(sorted(names), ("A", "AAAA", "SRV"))]
    asked += [ask(str(dns.reversename.from_address(each)), "PTR") for each in addresses]
    with_ip = {each.name for each in found.services.values() if each.cluster_ip}
    different = [
        each for each in asked if alike(each.theirs) != alike(each.ours) and not is_accepted(each, with_ip)
    ]
    assert not different, "\n".join(f"{e[:2]} {sorted(alike(e.theirs) ^ alike(e.ours))}" for e in different)
