"""The command `juneau-credential-proxy`, which prepares and checks the folder that becomes the Secret."""

from __future__ import annotations

import os
import tempfile
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Annotated, Final, NoReturn

import typer
from cryptography import x509

from juneau.services.forwarding import bounded_toml, escape_line
from juneau_credential_proxy import configuration, host_certificates, rules_file, secret_warnings
from juneau_credential_proxy.certificate_authority import CertificateAuthority, certificate_pem, key_pem

_CA_CERTIFICATE: Final = "ca.crt"
_CA_KEY: Final = "ca.key"

app = typer.Typer(
    help="Prepare the Secret of juneau's credential proxy. See docs/operate/credential-proxy.md.",
    no_args_is_help=True,
    add_completion=False,
    pretty_exceptions_enable=False,  # they may show variables, and so keys
    rich_markup_mode=None,
)


@app.command()
def certificates(
    hosts: Annotated[list[str], typer.Argument(help="The hosts that Pods call.", metavar="HOST...")],
    ca: Annotated[Path, typer.Option(help="The CA's folder. Keep it off the cluster.")],
    secret: Annotated[Path, typer.Option(help="The Secret's folder, which gets HOST.pem for each host.")],
    permit: Annotated[
        list[str] | None, typer.Option(help="A further domain that a new CA may sign for later.")
    ] = None,
    days: Annotated[int, typer.Option(min=1, max=3650, help="How long the hosts' certificates last.")] = 365,
) -> None:
    """Make or renew the certificates of hosts, and make the CA if its folder has none yet.

    A new CA can sign only for the hosts, the domains of --permit, and the names below them.
    """
    hosts = _parse_hosts(hosts)
    domains = _parse_hosts([*hosts, *(permit or ())])
    if ca.resolve().is_relative_to(secret.resolve()):
        _fail(f"--ca {ca} is in the Secret's folder, but the CA's key must stay off the cluster")

    try:
        authority = _open_or_create_ca(ca, domains)
        for domain in domains:
            if not authority.permits(domain):
                _fail(
                    f"the CA in {ca} can sign only for {', '.join(authority.domains)}, and not for {domain}"
                    " (make a new CA in another folder: docs/operate/credential-proxy.md#replace-the-ca)"
                )

        now = datetime.now(UTC)
        ca_expiry = authority.certificate.not_valid_after_utc
        if ca_expiry - now < host_certificates.WARNING_TIME:
            _fail(f"the CA in {ca} lasts only until {ca_expiry:%Y-%m-%d} (make a new CA in another folder)")
        expiry = min(now + timedelta(days=days), ca_expiry)
        for host in hosts:
            path = secret / host_certificates.file_name(host)
            _write(path, authority.issue(host, expiry), mode=0o600)
            typer.echo(f"wrote {path}, valid until {expiry:%Y-%m-%d}")
    except OSError as error:
        _fail(f"{error.filename}: {error.strerror}")


def _parse_hosts(texts: list[str]) -> list[str]:
    hosts = []
    for text in texts:
        try:
            hosts.append(rules_file.parse_host(text))
        except ValueError as error:
            _fail(f"{text}: {error}")
    return list(dict.fromkeys(hosts))


def _open_or_create_ca(folder: Path, domains: list[str]) -> CertificateAuthority:
    certificate = folder / _CA_CERTIFICATE
    key = folder / _CA_KEY
    # If only one of the files exists, reading fails. A new CA would replace one that Pods may trust.
    if certificate.exists() or key.exists():
        try:
            return CertificateAuthority.parse(certificate.read_bytes(), key.read_bytes())
        except ValueError as error:
            _fail(f"--ca {folder}: {error}")

    authority = CertificateAuthority.create(domains)
    _write(key, key_pem(authority.key), mode=0o600)
    _write(certificate, certificate_pem(authority.certificate), mode=0o644)
    typer.echo(f"made a CA for {', '.join(domains)}: Pods need {certificate}, and {key} must stay with you")
    return authority


def _write(path: Path, content: bytes, *, mode: int) -> None:
    """Replace a file in one step, because a lab reads the Secret's folder while it runs."""
    path.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=path.parent) as folder:
        new = Path(folder, "new")
        new.write_bytes(content)
        new.chmod(mode)
        os.replace(new, path)


@app.command()
def check(
    secret: Annotated[Path, typer.Argument(help="The Secret's folder, with rules.toml.", metavar="FOLDER")],
    ca_certificates: Annotated[
        Path | None,
        typer.Option(help="The CAs that Pods trust, such as ca/ca.crt, to check the hosts against."),
    ] = None,
) -> None:
    """Check the rules, keys and certificates as the proxy would. The status is 1 if there is an error."""
    if not secret.is_dir():
        _fail(f"{secret} is not a folder (name the folder that has {rules_file.FILE_NAME})")
    trusted = _read_cas(ca_certificates) if ca_certificates else []
    try:
        files = {path.name: path.read_bytes() for path in sorted(secret.iterdir()) if path.is_file()}
        of_folder = list(secret_warnings.of_folder(secret))
    except OSError as error:
        _fail(f"{error.filename}: {error.strerror}")

    used: set[str] = set()

    def read(name: str) -> bytes | None:
        used.add(name)
        return files.get(name)

    loaded = configuration.load(read, trusted, files)
    if loaded.file_problem:
        _fail(loaded.file_problem)

    now = datetime.now(UTC)
    expired = {host: expiry for host, expiry in loaded.expiries.items() if expiry <= now}
    valid = {host: expiry for host, expiry in loaded.expiries.items() if expiry > now}
    errors = [*loaded.problems, *host_certificates.expiry_warnings(expired, now)]
    if _CA_KEY in files:
        errors.append(f"{_CA_KEY}: the CA's key must stay off the cluster, so move it out of {secret}")
    if sum(map(len, files.values())) > bounded_toml.LARGEST_FILE:
        errors.append("the files have more than the 1 MiB that Kubernetes allows for a Secret")

    rules = [rule for of_caller in loaded.rules.values() for rule in of_caller]
    warnings = host_certificates.expiry_warnings(valid, now)
    warnings += [*of_folder, *secret_warnings.of_rules(loaded, files), *loaded.warnings]
    if not errors:  # an invalid rule's files would be listed too
        for name in sorted(files.keys() - used):
            warnings.append(f"no rule needs {name}, but every node would get it")
            if name.endswith(".toml"):
                warnings[-1] += f" (if it has rules, call it NAME.{rules_file.FILE_NAME})"

    for error_text in errors:
        typer.echo(f"error: {error_text}", err=True)
    for warning in warnings:
        typer.echo(f"warning: {escape_line(warning)}", err=True)
    typer.echo(f"valid rules: {len(rules)}, errors: {len(errors)}, warnings: {len(warnings)}")
    if errors:
        raise typer.Exit(1)


def _read_cas(path: Path) -> list[x509.Certificate]:
    try:
        return x509.load_pem_x509_certificates(path.read_bytes())
    except OSError as error:
        _fail(f"--ca-certificates {path}: {error.strerror}")
    except ValueError:
        _fail(f"--ca-certificates {path}: it has no certificate in PEM")


def _fail(message: str) -> NoReturn:
    typer.echo(f"error: {message}", err=True)
    raise typer.Exit(1)


if __name__ == "__main__":
    app()
