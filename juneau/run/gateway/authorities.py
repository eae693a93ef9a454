"""The certificate authorities that the user trusts, and the variables that name them to programs.

Each kind of program reads another variable, and a variable names only one file. So the sandbox gets one file
with the machine's CAs and those of all the user's variables. Only certificates are copied, never a key that
is in the same file.
"""

from __future__ import annotations

import os
import re
import ssl
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Final

from juneau.run.sandbox.paths import Paths, read_regular

_BUNDLES: Final = (
    "/etc/ssl/certs/ca-certificates.crt",  # Debian, Arch, Gentoo
    "/etc/pki/ca-trust/extracted/pem/tls-ca-bundle.pem",  # Fedora, RHEL
    "/etc/pki/tls/certs/ca-bundle.crt",  # their older releases
    "/etc/ssl/ca-bundle.pem",  # openSUSE
    "/etc/ssl/cert.pem",  # Alpine
)
_DIRECTORIES: Final = ("/etc/ssl/certs", "/etc/pki/tls/certs")
"""The directories in which OpenSSL finds a CA certificate by the hash of its subject."""
BUNDLE: Final = "/run/juneau/ca-certificates.crt"
"""The path of the sandbox's file with all CAs."""
VARIABLES: Final = (
    *("SSL_CERT_FILE", "REQUESTS_CA_BUNDLE", "CURL_CA_BUNDLE", "PIP_CERT", "GIT_SSL_CAINFO"),
    *("AWS_CA_BUNDLE", "CARGO_HTTP_CAINFO", "GRPC_DEFAULT_SSL_ROOTS_FILE_PATH"),
    *("NODE_EXTRA_CA_CERTS", "DENO_CERT"),
    "HTTPLIB2_CA_CERTS",  # Google's API client for Python
)
"""The environment variables that name a file of CAs."""
_OF_DIRECTORIES: Final = ("SSL_CERT_DIR", "GIT_SSL_CAPATH")
_LARGEST_FILE: Final = 1 << 24
_PEM: Final = re.compile(rb"-----BEGIN CERTIFICATE-----[\sA-Za-z0-9+/=]+-----END CERTIFICATE-----")


def machine_bundles() -> list[str]:
    """Return the real paths of the machine's files of CAs."""
    return [os.path.realpath(each) for each in _BUNDLES if os.path.isfile(each)]


def of_machine() -> list[bytes]:
    """Return the certificates of the machine's trust store, as PEM."""
    return _certificates(machine_bundles()[:1] or _DIRECTORIES)


def of_user(passed: Mapping[str, str]) -> list[bytes]:
    """Return the certificates, as PEM, that the caller's variables and those of --env (`passed`) name."""
    names = []
    for env in (os.environ, passed):
        names += [env.get(variable, "") for variable in VARIABLES]
        names += [each for variable in _OF_DIRECTORIES for each in env.get(variable, "").split(":")]
    named = _certificates(filter(None, dict.fromkeys(names)))
    if not named:
        return []
    known = set(of_machine())
    return [each for each in named if each in known or _is_valid(each)]


def without_own_authority(
    users: list[bytes], passed: Mapping[str, str], paths: Paths
) -> tuple[dict[str, bytes], dict[str, str]]:
    """Return the files and variables that make the command trust `users`, the result of `of_user`, in a run
    that has no CA of its own. A variable of --env (`passed`) is left alone if the command sees its file.
    """
    unseen = [
        name for name in VARIABLES if name in passed and not paths.shows(Path(os.path.realpath(passed[name])))
    ]
    if not (users or unseen) or paths.access(Path(BUNDLE)) is not None:  # the machine's /run is mounted there
        return {}, {}
    variables = [name for name in VARIABLES if name not in passed] + unseen
    bundles = BUNDLE, *machine_bundles()  # programs such as wget read no variable
    content = b"".join(dict.fromkeys(users + of_machine()))
    return dict.fromkeys(bundles, content), dict.fromkeys(variables, BUNDLE)


def _certificates(names: Iterable[str]) -> list[bytes]:
    """Return the different certificates in these files and directories. Skip what cannot be read."""
    found = []
    for path in dict.fromkeys(map(os.path.realpath, _files(names))):
        found += _PEM.findall(read_regular(path, _LARGEST_FILE))
    return list(dict.fromkeys(each.replace(b"\r", b"") + b"\n" for each in found))


def _files(names: Iterable[str]) -> Iterator[Path]:
    for name in names:
        if os.path.isdir(name):
            yield from sorted(Path(name).glob("????????.[0-9]"))
        else:
            yield Path(name)


def _is_valid(certificate: bytes) -> bool:
    """OpenSSL refuses a whole file if one certificate in it is damaged."""
    try:
        ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).load_verify_locations(cadata=certificate.decode())
    except ssl.SSLError:
        return False
    return True
