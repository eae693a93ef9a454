"""Certificates for tests."""

from __future__ import annotations

import ssl
import subprocess
from pathlib import Path


def certificate(folder: Path, name: str, kind: str = "DNS") -> tuple[Path, Path]:
    """Write tls.crt and tls.key for the host `name`, and return their paths."""
    folder.mkdir(exist_ok=True)
    public, private = folder / "tls.crt", folder / "tls.key"
    command = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -days 2"
    command += f" -subj /CN={name} -addext subjectAltName={kind}:{name}"
    subprocess.run([*command.split(), "-out", public, "-keyout", private], check=True, capture_output=True)
    return public, private


def tls_contexts(folder: Path, name: str) -> tuple[ssl.SSLContext, ssl.SSLContext]:
    """Return the TLS context of a server for the host `name`, and that of a client which trusts it."""
    public, private = certificate(folder, name)
    server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    server.load_cert_chain(public, private)
    return server, ssl.create_default_context(cafile=public)
