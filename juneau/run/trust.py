"""A certificate authority for one run, and the files and variables by which the sandbox trusts it."""

from __future__ import annotations

import os
import re
import ssl
import warnings
from collections.abc import Iterator, Sequence
from contextlib import suppress
from datetime import timedelta
from pathlib import Path
from typing import Final

from cryptography import x509
from cryptography.hazmat.primitives.serialization import NoEncryption, pkcs12

from juneau.base.certificates import CertificateAuthority
from juneau.run.channel import in_memory

_BUNDLES: Final = (
    "/etc/ssl/certs/ca-certificates.crt",  # Debian, Arch, Gentoo
    "/etc/pki/ca-trust/extracted/pem/tls-ca-bundle.pem",  # Fedora, RHEL
    "/etc/pki/tls/certs/ca-bundle.crt",  # their older releases
    "/etc/ssl/ca-bundle.pem",  # openSUSE
    "/etc/ssl/cert.pem",  # Alpine
)
_DIRECTORIES: Final = ("/etc/ssl/certs", "/etc/pki/tls/certs")
"""The directories in which OpenSSL finds a CA certificate by the hash of its subject."""
_ALL = "/run/juneau/ca-certificates.crt"
_OWN = "/run/juneau/ca.crt"
_FOR_JAVA = "/run/juneau/ca-certificates.p12"
VARIABLES: Final = {
    **dict.fromkeys(
        ("SSL_CERT_FILE", "REQUESTS_CA_BUNDLE", "CURL_CA_BUNDLE", "PIP_CERT", "GIT_SSL_CAINFO"), _ALL
    ),
    **dict.fromkeys(("AWS_CA_BUNDLE", "CARGO_HTTP_CAINFO", "GRPC_DEFAULT_SSL_ROOTS_FILE_PATH"), _ALL),
    "HTTPLIB2_CA_CERTS": _ALL,  # Google's API client for Python
    **dict.fromkeys(("NODE_EXTRA_CA_CERTS", "DENO_CERT"), _OWN),
    "JAVA_TOOL_OPTIONS": f"-Djavax.net.ssl.trustStore={_FOR_JAVA}",
}
"""The environment variables that point programs to our CA files. Many programs have a trust store of their
own.
"""
_PEM: Final = re.compile(rb"-----BEGIN CERTIFICATE-----.*?-----END CERTIFICATE-----", re.DOTALL)


class Trust:
    """A new certificate authority, whose key exists only in this process, and the files that make the sandbox
    trust it.
    """

    def __init__(self) -> None:
        self._authority = CertificateAuthority("juneau run", timedelta(days=30))
        own = self._authority.certificate
        bundles = [Path(each).resolve() for each in _BUNDLES if os.path.isfile(each)]
        both = _machine_authorities(bundles) + b"\n" + own
        for_java = pkcs12.serialize_java_truststore([*_entries(both)], NoEncryption())
        self.files = {_OWN: own, _FOR_JAVA: for_java} | dict.fromkeys((_ALL, *map(str, bundles)), both)
        """The contents of the sandbox's trust stores, by path. The machine's authorities stay trusted."""

    def load_certificate(self, context: ssl.SSLContext, name: str) -> None:
        """Give a server's context a new certificate for this name."""
        fd = in_memory(b"".join(self._authority.issue("juneau run handler", [name])))
        try:
            context.load_cert_chain(f"/proc/self/fd/{fd}")
        finally:
            os.close(fd)


def _machine_authorities(bundles: Sequence[Path]) -> bytes:
    if bundles:
        return bundles[0].read_bytes()
    found = []
    for directory in _DIRECTORIES:
        for path in sorted(Path(directory).glob("????????.[0-9]")):
            with suppress(OSError):  # a dangling link
                found.append(path.read_bytes())
    return b"\n".join(dict.fromkeys(found))


def _entries(bundle: bytes) -> Iterator[pkcs12.PKCS12Certificate]:
    for number, pem in enumerate(_PEM.findall(bundle)):
        with warnings.catch_warnings(action="ignore"), suppress(ValueError):  # some old ones violate RFC 5280
            entry = pkcs12.PKCS12Certificate(x509.load_pem_x509_certificate(pem), b"ca%d" % number)
            yield entry
