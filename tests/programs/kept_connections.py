"""Clients of `three_applications`, for a Pod. The argument is the seconds that the longest requests take."""

import http.client
import json
import socket
import sys
import threading
from collections import Counter


def load(longest_s):
    """Send requests on kept connections, without retries, until a line of input. Print the outcomes."""
    must_end = threading.Event()
    outcomes = []

    def client(connection, seconds):
        while not must_end.wait(0.05):
            try:
                connection.request("POST", f"/200/{seconds}")
                outcomes.append(connection.getresponse().read().decode())
            except (OSError, http.client.HTTPException) as error:
                outcomes.append(f"{connection.host}, {seconds} s: {error!r}")
                connection.close()

    def run_session(seconds):
        with (
            socket.create_connection(("handler.juneau.cluster.local", 7000), 60) as sock,
            sock.makefile() as answers,
        ):
            while not must_end.wait(0.05):
                sock.sendall(b"%d\n" % seconds)
                answer = answers.readline().strip() or "cut"
                outcomes.append(f"handler: {answer}")
                if answer.endswith(("bye", "cut")):
                    return

    def client_of_handler(seconds):
        while not must_end.wait(0.05):
            try:
                run_session(seconds)
            except OSError as error:
                outcomes.append(f"handler, {seconds} s: {error!r}")

    threads = []
    for seconds in (0, 1, longest_s):
        threads.append(threading.Thread(target=client_of_handler, args=(seconds,)))
        threads[-1].start()
    for name in ("asgi", "wsgi", "aiohttp"):
        for seconds in (0, 0, 1, longest_s):
            connection = http.client.HTTPConnection(f"{name}.juneau.cluster.local", timeout=60)
            connection.connect()
            threads.append(threading.Thread(target=client, args=(connection, seconds)))
            threads[-1].start()
    print("started", flush=True)

    sys.stdin.readline()
    must_end.set()
    for thread in threads:
        thread.join()
    print(json.dumps(Counter(outcomes)))


if __name__ == "__main__":
    load(int(sys.argv[1]))
