"""The HTTP forward proxy of each VPC.

Start reading at `session`, which serves one client connection. `policy` decides where the proxy may connect
to, and `quotas` and `buffer_sizing` bound what one Pod can use.
"""

import sys

if sys.platform == "win32":
    raise ImportError("the HTTP proxy needs Linux or macOS (on Windows, use WSL 2)")
