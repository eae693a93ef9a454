"""Runs in the sandbox, and prints each place that has a key. The key is on stdin, reversed."""

import base64
import os
import sys
from contextlib import suppress

key = sys.stdin.read()[::-1].encode()
forms = [key, *(base64.b64encode(b"x" * offset + key)[4:-4] for offset in range(3))]

# The system's directories are the machine's own, and take minutes to read.
SKIPPED = {"/usr", "/opt", "/sys", "/lib", "/lib64", "/bin", "/sbin", "/proc/sys", "/proc/irq", "/proc/bus"}
NEVER_END = {"kcore", "kmsg", "pagemap", "kpagecount", "kpageflags", "kpagecgroup"}

for directory, subdirectories, names in os.walk("/"):
    subdirectories[:] = [each for each in subdirectories if os.path.join(directory, each) not in SKIPPED]
    for name in set(names) - NEVER_END:
        path = os.path.join(directory, name)
        with suppress(OSError):
            if key in os.fsencode(path) or (os.path.islink(path) and key in os.fsencode(os.readlink(path))):
                print(path)
            elif os.path.isfile(path) and not os.path.islink(path):
                with open(os.open(path, os.O_RDONLY | os.O_NONBLOCK), "rb") as file:
                    content = file.read() or b""
                if any(form in content for form in forms):
                    print(path)
