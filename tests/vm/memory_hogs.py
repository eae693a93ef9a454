"""Code for tests/lab/eval_service.py that exceeds a worker's memory limit of `LIMIT_MIB`."""

LIMIT_MIB = 128
PORT = 7100

# RLIMIT_DATA does not count shared memory, so only the cgroup stops this.
IN_THE_WORKER = f"""
import mmap
mmap.mmap(-1, {2 * LIMIT_MIB} << 20, mmap.MAP_SHARED | mmap.MAP_POPULATE)
result = "no limit"
"""

# The result is asked for later, so that the worker's event loop does not block.
IN_A_CHILD = f"""
import subprocess, sys
service.child = subprocess.Popen([sys.executable, "-S", "-c", {IN_THE_WORKER!r}])
"""
IN_THE_PAGE_CACHE = f"""
import subprocess
service.child = subprocess.Popen("dd if=/dev/zero of=/var/tmp/large bs=1M count={2 * LIMIT_MIB}".split())
"""
STATUS_OF_THE_CHILD = "result = '' if service.child.poll() is None else service.child.returncode"

CLIENT = f"""
import socket, sys
with socket.create_connection((sys.argv[1], {PORT}), timeout=120) as connection:
    connection.sendall(sys.argv[2].encode())
    connection.shutdown(socket.SHUT_WR)
    print(connection.makefile().read(), end="")
"""
"""A program that sends the code in its second argument to the address in its first, and prints the result."""
