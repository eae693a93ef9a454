"""`juneau run`: one confined command, whose only link ends in our stack.

    command ── veth ── packet socket ── stack ─┬─ `dns`
                                               ├─ `handlers`: the names of --serve
                                               ├─ `key_hosts`: the hosts of --key
                                               ├─ `proxied`: allowed names behind the machine's HTTP proxy
                                               └─ `egress`: kernel sockets to allowed addresses

Start reading at `session`, which goes through one run from its start to its end, without privileges. The
folder `gateway` has the diagram's parts, `sandbox` what confines the command, `keys` the option --key, and
`git` the protection of hooks and settings. See docs/decisions/0068-untrusted-code.md.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from contextlib import suppress
from ipaddress import IPv4Network
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple

from juneau.base.outbound_proxy import Proxies
from juneau.run.sandbox.screen import HeldLines

if TYPE_CHECKING:
    from juneau.netstack.impairment import Impairment
    from juneau.run.keys import Keys

CIDR: Final = IPv4Network("11.80.0.0/24")
"""The subnet of the command's link. It is not a private range, because some programs refuse private addresses
for public names. So the command cannot reach a real host in this range (decision 0068).
"""
GATEWAY = CIDR[1]
NAMESERVER = CIDR[2]
COMMAND = CIDR[250]
CONNECTIONS: Final = 4096
FAILED: Final = 1
"""The exit status of a run that has failed although the command has not."""


class RunError(Exception):
    """The command cannot be started. The message names the cause and a remedy."""


class Served(NamedTuple):
    """One `--serve` option: `target` answers for the names that match `pattern`, at `ports`."""

    pattern: str
    ports: tuple[int, ...]
    target: str
    tls_ports: tuple[int, ...] = ()
    """The subset of `ports` at which juneau terminates TLS, with a certificate that the sandbox trusts."""
    offers_http2: bool = False
    local_port: int = 0
    """The port of a target on the machine's loopback (`localhost:PORT`), or 0 if it is Python code."""


class Network(NamedTuple):
    """The network options of one run: the names and ports that the command can reach, its published ports,
    and the impairment and packet capture of its link.
    """

    allowed: Sequence[tuple[str, tuple[int, ...]]] = ()
    """The values of --allow, as pairs of a pattern and its ports, such as `("*.example.com", (443,))`."""
    private: Sequence[IPv4Network] = ()
    learns: bool = False
    served: Sequence[Served] = ()
    published: Sequence[tuple[int, int]] = ()
    """The published ports, as pairs of a port on the machine's loopback and the command's port behind it."""
    opened: Sequence[tuple[int, int]] = ()
    """The ports of --allow-loopback, as pairs of a port in the sandbox and the machine's port behind it."""
    impairment: Impairment | None = None
    capture: Path | None = None
    seed: int = 0
    """The seed for the random decisions of `impairment`."""
    keys: Keys | None = None
    """The options --key and --allow-other-keys, or None without them."""
    proxies: Proxies = Proxies()
    """The machine's HTTP proxies, through which the hosts of --allow and --key are reached."""

    @property
    def handlers(self) -> list[Served]:
        """The entries of `served` whose target is Python code in this process."""
        return [each for each in self.served if not each.local_port]


def exit_status(returncode: int) -> int:
    """Return a shell's exit status for this `Popen.returncode`: the exit code, or 128 + N after signal N."""
    return returncode if returncode >= 0 else 128 - returncode


def _write_to_stderr(text: str) -> None:
    """Ignore errors: the caller may have closed stderr, and the command may have filled the pipe."""
    if sys.stderr is not None:
        with suppress(OSError):
            # One write, also with PYTHONUNBUFFERED: the command's output must not come before the newline.
            sys.stderr.write(text)
            sys.stderr.flush()


held_lines: Final = HeldLines(_write_to_stderr)


def say(text: str) -> None:
    """Print `juneau: TEXT` as a line to stderr: at once, or when the command has given the screen back."""
    held_lines.add(f"juneau: {text}\n")


_said: set[str] = set()
_MOST_SAID: Final = 50


def say_once(text: str) -> None:
    """Print a line that the command can provoke, unless it is a repetition, or there have been too many."""
    if text not in _said and len(_said) < _MOST_SAID:
        _said.add(text)
        say(text)
