"""A certificate authority for one run, and the files and variables by which the sandbox trusts it.

juneau puts the authority's certificate into `/run/juneau` inside the sandbox, which it cannot do after
`--allow-read /run`.
"""

from __future__ import annotations

import os
import ssl
import warnings
from collections.abc import Iterator, Sequence
from contextlib import suppress
from datetime import timedelta
from typing import Final

from cryptography import x509
from cryptography.hazmat.primitives.serialization import NoEncryption, pkcs12

from juneau.base.certificates import CertificateAuthority
from juneau.run.gateway import authorities
from juneau.run.sandbox.channel import in_memory

_OWN = "/run/juneau/ca.crt"
_FOR_JAVA = "/run/juneau/ca-certificates.p12"
VARIABLES: Final = {
    **dict.fromkeys(authorities.VARIABLES, authorities.BUNDLE),
    "JAVA_TOOL_OPTIONS": f"-Djavax.net.ssl.trustStore={_FOR_JAVA}",
}
"""The variables that point programs to our CA files, because many have a trust store of their own."""


class Trust:
    """A new CA, whose key exists only in this process, and the files that make the sandbox trust it."""

    def __init__(self, users: Sequence[bytes] = ()) -> None:
        """`users` has the certificates, as PEM, that the user's variables name."""
        self._authority = CertificateAuthority("juneau run", timedelta(days=30))
        own = self._authority.certificate
        trusted = list(dict.fromkeys([own, *users, *authorities.of_machine()]))
        for_java = pkcs12.serialize_java_truststore([*_entries(trusted)], NoEncryption())
        bundles = authorities.BUNDLE, *authorities.machine_bundles()
        self.files = {_OWN: own, _FOR_JAVA: for_java} | dict.fromkeys(bundles, b"".join(trusted))
        """The contents of the sandbox's trust stores, by path."""

    def load_certificate(self, context: ssl.SSLContext, name: str) -> None:
        """Give a server's context a new certificate for this name."""
        fd = in_memory(b"".join(self._authority.issue("juneau run handler", [name])))
        try:
            context.load_cert_chain(f"/proc/self/fd/{fd}")
        finally:
            os.close(fd)


def _entries(certificates: Sequence[bytes]) -> Iterator[pkcs12.PKCS12Certificate]:
    for number, pem in enumerate(certificates):
        with warnings.catch_warnings(action="ignore"), suppress(ValueError):  # some old ones violate RFC 5280
            entry = pkcs12.PKCS12Certificate(x509.load_pem_x509_certificate(pem), b"ca%d" % number)
            yield entry
