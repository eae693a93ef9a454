"""Suggests a remedy to the user when the command was denied something, or cannot start.

The command, or the command of an earlier run, chooses the names and files that these functions read. So
nothing here grants access, and only plain host names and quoted paths are suggested.
"""

from __future__ import annotations

import os
import re
import shlex
import subprocess
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final

from juneau.base.sudo import sudo_juneau
from juneau.model.domain_patterns import parse_name
from juneau.run import RunError, git
from juneau.run.keys import TLS_PORT
from juneau.run.sandbox import etc_files
from juneau.run.sandbox.confinement import Confinement
from juneau.run.sandbox.paths import Access, read_untrusted

if TYPE_CHECKING:
    from juneau.base.outbound_proxy import Proxies
    from juneau.model.flow_reports import Flow
    from juneau.run import Network
    from juneau.run.keys import Keys

_VENVS: Final = (".venv", "venv")
_LONGEST: Final = 4096
_NOT_HTTPS: Final = (22, 80)


def for_flow(flow: Flow) -> str:
    """Return the hint for a denied connection, datagram or DNS query: the option of `juneau run` that would
    allow it, or why no option can.
    """
    try:
        name = parse_name(flow.name)
    except ValueError:
        name = ""
    if flow.reporter == "dns":
        return f"add --allow {name}" if name else "not a host name"
    if flow.reason in ("gateway_forbidden", "blackhole"):
        return "the address is always blocked"
    if flow.reason == "no_descriptor":
        return "juneau has too many open files; see ulimit -Hn"
    if not flow.port or flow.protocol not in ("tcp", "udp"):
        return "only TCP and UDP can be allowed"
    if not name:
        return "only names can be allowed"
    return {
        "gateway_domain": f"add --allow {name}:{flow.port}",
        "gateway_private": f"add --allow-private {flow.destination}/32",
        "gateway_expired": "the name no longer has this address",
        "no_address": "it does not go through a proxy, and the machine cannot resolve the name",
        "served": f"add --serve {name}:{flow.port}=TARGET",
    }.get(flow.reason, flow.reason)


def for_proxy(flow: Flow, proxies: Proxies) -> str:
    """Return the hint for a denied attempt to use one of the machine's proxies, or "" for any other flow."""
    for host, port in proxies.addresses:
        if host in (flow.name, flow.destination) and (flow.reporter == "dns" or flow.port == port):
            return "juneau itself uses this proxy; remove it from the program's settings"
    return ""


def for_key(flow: Flow, keys: Keys) -> str:
    """Return the hint for a denied attempt that probably needs a key, or "" for any other flow.

    Such an attempt is for another port of a key's host, or for `api.` before that host, as `gh` makes it.
    With --allow, the server would get the placeholder, and call the user's key invalid. No other name gets
    this hint, because the command could use it to ask for the key.
    """
    is_other_port = (flow.reason, flow.protocol) == ("gateway_domain", "tcp") and flow.port not in _NOT_HTTPS
    for variable, (host, _) in keys.given:
        if flow.reporter == "dns" and flow.name == f"api.{host}":
            allowed = server = flow.name
        elif is_other_port and flow.name == host:
            allowed = f"{host}:{flow.port}"
            server = host if flow.port == TLS_PORT else allowed
        else:
            continue
        return f"add --key {variable}@{server} if it needs the key, or else --allow {allowed}"
    return ""


def with_remedy(refusal: str) -> str:
    """Return the message of a refused call, with a hint if the server has an unknown CA, or no TLS."""
    if re.search(r"not trusted: (unable to get local issuer|self.signed)", refusal):
        return f"{refusal} (if your company has its own CA, start juneau with SSL_CERT_FILE=FILE)"
    if refusal.endswith(("WRONG_VERSION_NUMBER", "RECORD_LAYER_FAILURE")):  # it depends on OpenSSL's version
        return f"{refusal} (the server may speak plain HTTP at this port, but --key needs HTTPS)"
    return refusal


def for_opened_proxy(network: Network) -> Iterator[str]:
    for _, port in network.opened:
        if network.proxies.addresses & {("localhost", port), ("127.0.0.1", port)}:
            yield f"--allow-loopback {port} lets the command reach every host through your proxy (omit it)"


def for_files(confinement: Confinement) -> Iterator[str]:
    """Yield a hint, with the option to add, if the command cannot see the project's Git repository, and one
    for each of `.venv` and `venv` whose Python installation it cannot see.
    """
    cwd = confinement.cwd
    with suppress(OSError, ValueError):
        for top in git.tops(cwd)[:1]:
            needed = [top, *git.repository_of(top, confinement.git.reader)]
            missing = [each for each in needed if not confinement.paths.shows(each)]
            if missing:
                yield f"Git cannot see its repository (add {_options('--allow-write', missing)})"
    for venv in _VENVS:
        with suppress(OSError, ValueError):
            config = os.fsdecode(read_untrusted(cwd / venv / "pyvenv.cfg", _LONGEST))
            found = re.search(r"^home = (/.*)/bin$", config, re.MULTILINE)
            if found is None:
                continue
            prefix = Path(found[1]).resolve()
            if not confinement.paths.shows(prefix) and any(prefix.glob("lib/python3*/os.py")):
                yield f"the Python of {venv} is not visible (add {_options('--allow-read', [prefix])})"


def check_hidden(confinement: Confinement) -> None:
    """Raise RunError if the command may commit, and Git tracks a path of --hide. That path appears empty in
    the sandbox, so `git commit -a` there would commit it as empty.
    """
    paths = confinement.paths
    for path in paths.hidden():
        may_commit = any(paths.is_writable(git.index_of(top)) for top in git.tops(path.parent)[:1])
        if may_commit and git.is_tracked(path, confinement.git.reader):
            name = os.path.relpath(path, confinement.cwd)
            problem = f"{name!r} is hidden, but Git tracks it, so `git commit -a` would commit it as empty"
            with suppress(ValueError):
                directory = Path(os.path.relpath(path.parent, confinement.cwd))
                program = _options("git -C", [directory]) if directory.parts else "git"
                listing = _options(f"{program} ls-files -z --", [Path(path.name)])
                problem += f" (first run: {listing} | {program} update-index -z --skip-worktree --stdin)"
            raise RunError(problem)


def for_commits(confinement: Confinement) -> Iterator[str]:
    """Yield a hint if the command sees the project's Git repository, but cannot commit."""
    for top in git.tops(confinement.cwd)[:1]:
        if confinement.paths.access(git.index_of(top)) is Access.READ:
            yield "the Git repository is read-only (to let the command commit, add --allow-write .git)"


def for_bubblewrap(bwrap: str, error: OSError) -> str:
    """Return the message for `error`, with which bubblewrap (the program at `bwrap`) has failed to make the
    sandbox. It has a remedy if the cause is a nested `juneau run`, an old bubblewrap, or restricted user
    namespaces.
    """
    if etc_files.is_in_a_sandbox():
        return "`juneau run` cannot run inside `juneau run` (give the options to the outer one)"
    with suppress(OSError):
        printed = subprocess.run([bwrap, "--version"], capture_output=True, check=False).stdout
        found = re.search(rb"(\d+)\.(\d+)[.\d]*", printed)
        if found and (int(found[1]), int(found[2])) < (0, 5):
            return f"make the sandbox: bubblewrap {found[0].decode()} is too old (install 0.5.0 or later)"
        plainest = [bwrap, "--unshare-user", "--unshare-net", "--unshare-pid", "--ro-bind", "/", "/"]
        trial = subprocess.run([*plainest, "--proc", "/proc", "true"], capture_output=True, check=False)
        if trial.returncode:
            return for_namespaces(error)
    return f"make the sandbox: {error.strerror or error}"


def for_namespaces(error: OSError) -> str:
    text = f"make the sandbox: {error.strerror or error}"
    if os.geteuid():
        text += (
            f" (user namespaces may be restricted, as on Ubuntu: use `{sudo_juneau()} run` with the same"
            " arguments, or load AppArmor's profile bwrap-userns-restrict)"
        )
    return text


def _options(option: str, paths: list[Path]) -> str:
    if not all(str(each).isprintable() for each in paths):
        raise ValueError
    return " ".join(f"{option} {shlex.quote(str(each))}" for each in paths)
