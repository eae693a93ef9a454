"""The NTP service of each VPC.

Start reading at `service`, which answers Pods; `upstream` polls the servers.
"""

import sys

if sys.platform == "win32":
    raise ImportError("the NTP service needs Linux or macOS (on Windows, use WSL 2)")
