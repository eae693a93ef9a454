"""Clients of `three_applications`, for a Pod. The argument is the seconds that the longest requests take."""

import http.client
import json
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

    threads = []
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
