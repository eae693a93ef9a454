"""Settings with which Git in the sandbox logs in to the hosts of --key with their placeholders.

They take the place of Git's system file, which they include. So each setting of the user overrides them.

If a host has several variables, Git gets the first one with a name such as `GH_TOKEN` or `GITLAB_TOKEN`. The
user name is that of the remote's URL, or else `x-access-token` (`x-token-auth` for bitbucket.org, and
`gitlab-ci-token` for `CI_JOB_TOKEN`).
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from typing import Final

from juneau.run.keys import TLS_PORT, Keys, Server

FILE: Final = "/run/juneau/gitconfig"
VARIABLES: Final = {"GIT_CONFIG_SYSTEM": FILE}
_SSH_PORT: Final = 22
_FOR_GIT: Final = re.compile("GIT|^GH_|BITBUCKET|FORGEJO")


def settings(keys: Keys, is_allowed: Callable[[str, int], bool]) -> bytes:
    """Return the content of `FILE`. `is_allowed` says whether --allow opens a host's port."""
    lines = ["[include]", "path = /etc/gitconfig"]
    for server in keys.servers:
        lines += _login(keys, server)
        # Keys are added only to HTTPS, so a remote with an ssh URL works only if it is rewritten.
        if server.port == TLS_PORT and not is_allowed(server.host, _SSH_PORT):
            lines.append(f'[url "https://{server}/"]')
            lines += [f"insteadOf = git@{server}:", f"insteadOf = ssh://git@{server}/"]
    return "\n".join([*lines, ""]).encode()


def _login(keys: Keys, server: Server) -> Iterator[str]:
    variables = [variable for variable, its_server in keys.given if its_server == server]
    variable = next(filter(_FOR_GIT.search, variables), variables[0])
    user, _, password = keys.placeholder_of(variable).rpartition(":")

    yield f'[credential "https://{server}"]'
    if user:  # the key is `user:password`, so its user must replace that of the remote's URL too
        yield f'helper = "!f() {{ echo username={user}; echo password={password}; }}; f"'
    else:
        yield f"username = {_user(variable, server)}"
        yield f'helper = "!f() {{ echo password={password}; }}; f"'


def _user(variable: str, server: Server) -> str:
    """Return the user name that a host wants beside a token. Most hosts accept any."""
    if variable == "CI_JOB_TOKEN":
        return "gitlab-ci-token"
    if server.host == "bitbucket.org":
        return "x-token-auth"
    return "x-access-token"
