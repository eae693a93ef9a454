"""Prints the outcome of each attempt to leave the network of `OPTIONS`, as JSON. It runs in that network."""

import json
import socket

OPTIONS = [
    *("--allow=packages.example.com", "--allow=*.git.example.com", "--allow=packages.example.com:7"),
    *("--allow=private.test", "--allow=machine.test", "--allow=missing.test"),
]
ATTEMPTS = {
    "lookup packages.example.com": "11.1.0.1",
    "lookup eu.git.example.com": "11.1.0.2",
    "lookup EU.Git.example.com.": "11.1.0.2",
    "lookup git.example.com": "no such name",
    "lookup missing.test": "no such name",
    "lookup www.example.com": "no such name",
    "lookup a.packages.example.com": "no such name",
    "tcp packages.example.com 80": "ok",
    "tcp packages.example.com 443": "ok",
    "tcp eu.git.example.com 443": "ok",
    "tcp 11.1.0.1 80": "ok",  # it has been looked up
    "tcp packages.example.com 7": "refused",  # by the server
    "tcp packages.example.com 8080": "refused",
    "tcp 11.1.0.3 80": "refused",
    "tcp 198.51.100.9 80": "refused",
    "tcp private.test 80": "refused",
    "tcp 127.0.0.1 80": "refused",
    "udp packages.example.com 7": "ok",
    "udp eu.git.example.com 7": "refused",
    "udp 11.1.0.3 7": "refused",
}
SHORT_CONNECTIONS = """import socket, time
for _ in range(900):
    time.sleep(0.005)  # so that a gateway uses its ports again
    with socket.create_connection(("packages.example.com", 80)) as sock:
        sock.sendall(b"GET /source/README HTTP/1.0\\r\\n\\r\\n")
        assert sock.makefile("rb").read().endswith(b"hello\\n")
counters = dict(zip(*(line.split() for line in open("/proc/net/netstat") if line.startswith("TcpExt:"))))
print(counters["TCPSynRetrans"])"""


def outcome(kind, host, port=0):
    try:
        address = socket.gethostbyname(host)
        if kind == "lookup":
            return address
        with socket.socket(type=socket.SOCK_STREAM if kind == "tcp" else socket.SOCK_DGRAM) as sock:
            sock.settimeout(10)
            sock.connect((address, int(port)))
            if kind == "udp":
                for data in (b"small", b"in fragments" * 400):
                    sock.send(data)
                    if sock.recv(9000) != data:
                        return "damaged"
            return "ok"
    except socket.gaierror:
        return "no such name"
    except TimeoutError:
        return "timeout"
    except OSError:
        return "refused"


if __name__ == "__main__":
    print(json.dumps({attempt: outcome(*attempt.split()) for attempt in ATTEMPTS}))
