"""Compare `getaddrinfo` on a simulated host with glibc's, in a namespace with equal addresses and names."""

from __future__ import annotations

import json
import os
import platform
import subprocess
import sys
from random import Random

import pytest

from juneau.netstack.types import parse_ip
from juneau.testing.network import Network

pytestmark = [
    pytest.mark.root,
    pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="the C library is not glibc"),
]

ADDRESSES = (
    *("192.0.2.1", "198.51.100.1", "169.254.1.1", "127.0.0.9"),
    *("2001:db8::1", "2001:db8:1::1", "2a00::1", "fd00::1", "fd77::1", "2002:c000:201::1", "2001::1"),
)
NAMES = {f"name{n}": Random(n).sample(ADDRESSES, 1 + n % 6) for n in range(40)}
NUMERIC = ("192.0.2.1", "2001:DB8:0::1", "::ffff:192.0.2.1", "fe80::1%lo", "fd00::1%7")

LOOKUPS = """
import json, socket

def lookups(names):
    mapped = socket.AI_V4MAPPED
    hints = [(0, 0), (socket.AF_INET6, mapped), (socket.AF_INET6, mapped | socket.AI_ALL)]
    hints += [(0, socket.AI_ADDRCONFIG)]
    for name in names:
        for family, flags in hints:
            try:
                infos = socket.getaddrinfo(name, 80, family, socket.SOCK_STREAM, 0, flags)
                found = [info[4] for info in infos]
            except socket.gaierror:
                found = "error"
            yield f"{name} {family=} {flags=}: {found}"
"""


def of_glibc(own, names, directory):
    records = "".join(f"{ip} {name}\n" for name, ips in NAMES.items() for ip in ips)
    files = {"hosts": records, "nsswitch.conf": "hosts: files\n", "gai.conf": ""}
    steps = ["ip link set lo up", "ip link add one type veth peer name two"]
    steps += [f"ip link set {name} addrgenmode none && ip link set {name} up" for name in ("one", "two")]
    for name, text in files.items():
        (directory / name).write_text(text)
        if os.path.exists(f"/etc/{name}"):
            steps.append(f"mount --bind {name} /etc/{name}")
    steps += [f"ip address add {ip} dev one" + " nodad" * (":" in ip) for ip in own]
    steps += [
        f"ip {family} route add default dev one" for family in {"-6" if ":" in ip else "-4" for ip in own}
    ]
    program = f"{LOOKUPS}\nprint(json.dumps(list(lookups({names!r}))))"
    command = ["unshare", "--net", "--mount", "sh", "-ec", "; ".join([*steps, 'exec "$@"']), "sh"]
    environment = os.environ | {"RESOLV_MULTI": "on"}
    output = subprocess.check_output(
        [*command, sys.executable, "-Sc", program], cwd=directory, env=environment, timeout=120
    )
    return json.loads(output)


@pytest.mark.parametrize(
    "own",
    [
        ["10.0.0.2"],
        ["2001:db8::2"],
        ["10.0.0.2", "2001:db8::2"],
        ["10.0.0.2", "fd00::2"],
        ["10.0.0.2", "fd00::2", "2001:db8:1::2", "2a00::2"],
    ],
    ids=" ".join,
)
def test_results_and_their_order_are_those_of_glibc(own, tmp_path):
    names, functions = [*NAMES, *NUMERIC], {}
    exec(LOOKUPS, functions)
    with Network() as net, net.entered(net.host("here", *own)):
        for name, ips in NAMES.items():
            net.names.put(name, tuple(map(parse_ip, ips)))
        simulated = list(functions["lookups"](names))
    assert simulated == of_glibc(own, names, tmp_path)
