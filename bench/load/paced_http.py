"""`python paced_http.py ADDRESS PORT`: send HTTP requests on one connection, with pauses between them.

For each line `COUNT PAUSE_S` of stdin it sends that many, and then prints a line. It ends with stdin.
"""

from __future__ import annotations

import sys
import time
from http import HTTPStatus
from http.client import HTTPConnection


def main(address: str, port: str) -> None:
    connection = HTTPConnection(address, int(port), timeout=30)
    for line in sys.stdin:
        count, pause_s = line.split()
        for _ in range(int(count)):
            connection.request("GET", "/")
            response = connection.getresponse()
            response.read()
            if response.status != HTTPStatus.OK:
                sys.exit(f"the server answered with status {response.status}")
            time.sleep(float(pause_s))
        print("done", flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
