"""A tenant's workload for test_noisy_neighbour.py. It runs in the tenant's Pod, until its stdin is closed.

`dns` queries names that are in no cache. `changes SOCKET` changes an EndpointSlice and a DNSRecord, and
waits for their effect. Both print how long each step took, in seconds.
"""

import http.client
import itertools
import json
import select
import socket
import sys
import time

OWN, DNS, SERVICE = "10.80.0.10", ("10.80.0.2", 53), ("10.96.7.7", 80)
SLICE = "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices/bob"
RECORD = "/apis/juneau.loutres.me/v1alpha1/dnsrecords/bob"
LOST_S = 120


def request(path_of_socket, method, path, body=None):
    connection = http.client.HTTPConnection("lab")
    connection.sock = socket.socket(socket.AF_UNIX)
    connection.sock.connect(path_of_socket)
    try:
        connection.request(method, path, body and json.dumps(body), {"Content-Type": "application/json"})
        answer = connection.getresponse()
        return answer.status, json.load(answer)
    finally:
        connection.close()


def ask(name):
    question = b"".join(bytes([len(label)]) + label.encode() for label in name.split("."))
    with socket.socket(type=socket.SOCK_DGRAM) as link:
        link.settimeout(LOST_S)
        link.sendto(b"\1\2\1\0\0\1\0\0\0\0\0\0" + question + b"\0\0\1\0\1", DNS)
        return link.recv(512)


def dns():
    for number in itertools.count():
        yield lambda number=number: ask(f"n{number}.default.svc.cluster.local")


def changes(api):
    def change(path, edit, has_effect):
        while True:
            found = request(api, "GET", path)[1]
            edit(found)
            status, answer = request(api, "PUT", path, found)
            if status != 409:  # a controller has written the status meanwhile
                break
        assert status == 200, answer
        deadline = time.monotonic() + LOST_S
        while not has_effect():
            assert time.monotonic() < deadline, f"{path} has no effect"
            time.sleep(0.005)

    def move_backend():
        with socket.socket(type=socket.SOCK_DGRAM) as backend:
            backend.bind((OWN, 0))

            def is_reached():
                with socket.socket(type=socket.SOCK_DGRAM) as client:
                    client.sendto(b"x", SERVICE)
                    return bool(select.select([backend], [], [], 0.005)[0])

            change(SLICE, lambda found: found["ports"][0].update(port=backend.getsockname()[1]), is_reached)

    def move_name(address):
        def edit(found):
            found["spec"]["sources"] = [{"ip": address}]

        change(RECORD, edit, lambda: ask("www.bob.example").endswith(socket.inet_aton(address)))

    for number in itertools.count():
        yield move_backend
        yield lambda number=number: move_name(f"192.0.2.{number % 200 + 1}")


def main(name, *arguments):
    steps, pause_s = (dns(), 0.002) if name == "dns" else (changes(*arguments), 0.05)
    took = []
    print("ready", flush=True)
    while len(took) < 2 or not select.select([sys.stdin], [], [], pause_s)[0]:
        step, began = next(steps), time.monotonic()
        step()
        took.append(time.monotonic() - began)
    print(json.dumps(took))


if __name__ == "__main__":
    main(*sys.argv[1:])
