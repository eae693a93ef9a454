"""Checks the certificates that the proxy shows to Pods. The Secret has each with its key, as HOST.pem."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from datetime import datetime, timedelta
from typing import Final

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives.serialization import load_pem_private_key

WARNING_TIME: Final = timedelta(days=30)
"""For how long before a certificate's expiry the operator is warned."""
_MAKE_IT: Final = "make it with `juneau-credential-proxy certificates`"


def file_name(host: str) -> str:
    return f"{host}.pem"


def check(host: str, content: bytes | None, trusted_by_pods: Sequence[x509.Certificate]) -> datetime:
    """Return when the certificate in `content` or one of its issuers expires. Raise ValueError if Pods would
    reject it for another reason. `trusted_by_pods` is empty if their CAs are unknown.
    """
    if content is None:
        raise ValueError(f"the Secret lacks this certificate, so no Pod can call the host ({_MAKE_IT})")
    try:
        chain = x509.load_pem_x509_certificates(content)
        key = load_pem_private_key(content, password=None)
        names = chain[0].extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except (ValueError, TypeError, UnsupportedAlgorithm, x509.ExtensionNotFound):
        raise ValueError(f"it is not a host's certificate with its unencrypted key ({_MAKE_IT})") from None

    if key.public_key() != chain[0].public_key():
        raise ValueError(f"its key does not belong to its certificate ({_MAKE_IT})")
    listed = {name.lower() for name in names.get_values_for_type(x509.DNSName)}
    if listed.isdisjoint((host, f"*.{host.partition('.')[2]}")):
        raise ValueError(f"its certificate is for another host ({_MAKE_IT})")

    issuers = [ca for ca in trusted_by_pods if any(_is_issued_by(each, ca) for each in chain)]
    if trusted_by_pods and not issuers:
        raise ValueError("it is not from a CA that Pods trust (see the package's variable CA_CERTIFICATES)")
    return min(each.not_valid_after_utc for each in (*chain, *issuers[:1]))


def _is_issued_by(certificate: x509.Certificate, ca: x509.Certificate) -> bool:
    try:
        certificate.verify_directly_issued_by(ca)
    except (ValueError, TypeError, InvalidSignature, UnsupportedAlgorithm):
        return False
    return True


def expiry_warnings(expiries: Mapping[str, datetime], now: datetime) -> list[str]:
    """Return a message for each host whose certificate has expired or soon will, the earliest first."""
    warnings = []
    for host, expiry in sorted(expiries.items(), key=lambda item: item[1]):
        if expiry - now < WARNING_TIME:
            verb = "expired" if expiry <= now else "expires"
            warnings.append(
                f"the certificate of {host} {verb} on {expiry:%Y-%m-%d}"
                " (renew it with `juneau-credential-proxy certificates`)"
            )
    return warnings
