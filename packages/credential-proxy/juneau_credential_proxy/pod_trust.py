"""Makes new Pods trust the operator's CA beside the public CAs."""

from __future__ import annotations

import os
from collections.abc import Sequence
from typing import Final

from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding

from juneau.services import PodFile

VARIABLE: Final = "CA_CERTIFICATES"
"""The package's variable with the CAs. They are not in the Secret, because the webhook cannot read that."""
_BUNDLE: Final = "/etc/credential-proxy/ca-certificates.crt"
_BUNDLE_VARIABLES: Final = (
    "SSL_CERT_FILE",  # OpenSSL, Python, httpx, Go and Ruby
    "CURL_CA_BUNDLE",
    "GIT_SSL_CAINFO",
    "REQUESTS_CA_BUNDLE",  # also pip
    "NODE_EXTRA_CA_CERTS",
)


def read_cas() -> list[x509.Certificate]:
    """Return the CAs that Pods shall trust, or none if the variable is not set. Raises ValueError."""
    text = os.environ.get(VARIABLE)
    if text is None:
        return []
    if "PRIVATE KEY" in text:
        raise ValueError(f"{VARIABLE} contains a private key (give it only ca.crt, and replace that CA)")
    try:
        return x509.load_pem_x509_certificates(text.encode())
    except ValueError:
        raise ValueError(f"{VARIABLE} has no certificate in PEM (give it the content of ca.crt)") from None


def pod_file(cas: Sequence[x509.Certificate]) -> PodFile | None:
    if not cas:
        return None
    return PodFile(_BUNDLE, "{public_cas}" + "".join(ca.public_bytes(Encoding.PEM).decode() for ca in cas))


def pod_env(cas: Sequence[x509.Certificate]) -> dict[str, str]:
    if not cas:
        return {}  # variables that name a missing file would break all TLS in the Pod
    return dict.fromkeys(_BUNDLE_VARIABLES, _BUNDLE)
