"""What the node daemon and a worker say to each other. Start reading at `attachment`, and then `messages`.

A worker must keep working with the daemons of later releases, so a change here keeps these rules:

- Each side ignores the messages, fields and kinds of objects that it does not know. So give a new field a
  default, and never rename a field or change its meaning. That includes the classes of `messages.KINDS`.
- Raise `attachment.PROTOCOL` only if ignoring a change would be unsafe. Each package must then be built
  again.
- The daemon trusts nothing that a worker sends.

tests/promises/stored has a transcript of each release's protocol, which both sides must still understand.
"""

from pathlib import Path
from typing import Final

WORKER_SOCKETS: Final = "workers"
"""The name of the directory beside the daemon's control socket that has a subdirectory for each package."""
NODE_SOCKETS: Final = Path("/run/juneau", WORKER_SOCKETS)
"""That directory on a cluster's node, and in a worker's Pod."""
MEMORY_VARIABLE: Final = "JUNEAU_MEMORY_MIB"
"""The variable in which the kubelet tells `juneau worker` its container's memory limit."""
WORKER_MIB: Final = 1024
"""The default memory of a worker."""
LAUNCHER_MIB: Final = 64
"""The part of a container's memory that is left for the parent process of its workers."""
