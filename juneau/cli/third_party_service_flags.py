"""The options for single third-party packages and services, which a lab shares with its node daemon."""

from __future__ import annotations

import json
import os
import re
from collections.abc import Callable
from ipaddress import IPv4Address
from pathlib import Path
from typing import Annotated, Final

import typer

from juneau.base import package_env
from juneau.cli.terminal_output import USAGE, fail
from juneau.model import link_local_service_addresses
from juneau.model.service_declaration import MOST_WORKERS
from juneau.supervision.settings import TMP_MIB, ServiceOptions, normalized

ServiceSecrets = Annotated[
    list[str] | None,
    typer.Option(
        metavar="PACKAGE=DIR",
        help="Give the files in DIR to this package of services, and to no other. May be repeated.",
    ),
]
ServiceReloadOnSecret = Annotated[
    list[str] | None,
    typer.Option(
        metavar="PACKAGE",
        help="Replace this package's workers when its --service-secret has changed. May be repeated.",
    ),
]
ServiceWorkers = Annotated[
    list[str] | None,
    typer.Option(
        metavar="PACKAGE=N",
        help="Spread the VPCs of a package that declares state_per_vpc over N workers. May be repeated.",
    ),
]
ServiceAddresses = Annotated[
    list[str] | None,
    typer.Option(
        metavar="SERVICE=IP",
        help="A third-party service also answers at this link-local address. May be repeated.",
    ),
]
ServiceState = Annotated[
    list[str] | None,
    typer.Option(
        metavar="PACKAGE=DIR",
        help="Let this package of services, and no other, keep its state in DIR. May be repeated.",
    ),
]
ServiceMetrics = Annotated[
    list[str] | None,
    typer.Option(
        metavar="PACKAGE",
        help="Show at /metrics what this package registers with prometheus_client. May be repeated.",
    ),
]
ServiceEnv = Annotated[
    list[str] | None,
    typer.Option(
        metavar="PACKAGE=NAME=VALUE",
        help="Give an environment variable to this package of services, and to no other. May be repeated.",
    ),
]
ServiceMemory = Annotated[
    list[str] | None,
    typer.Option(metavar="PACKAGE=MIB", help="The memory of each worker of this package. May be repeated."),
]
ServiceTmp = Annotated[
    list[str] | None,
    typer.Option(
        metavar="PACKAGE=MIB",
        help=f"The disk for temporary files of each worker of this package; by default {TMP_MIB}. 0: 64 MiB"
        " in memory. May be repeated.",
    ),
]
ClusterDns = Annotated[
    str,
    typer.Option(
        metavar="IP",
        help="The nameserver of ordinary Pods, which workers may reach on their node."
        " Default: the cluster DNS's Service in kube-system.",
    ),
]
_MEMORY_MIB: Final = range(64, 1 << 20)
_TMP_MIB: Final = range(1 << 20)


def service_options(
    secrets: list[str] | None,
    workers: list[str] | None,
    addresses: list[str] | None,
    state: list[str] | None = None,
    *,
    metrics: list[str] | None = None,
    env: list[str] | None = None,
    memory: list[str] | None = None,
    tmp: list[str] | None = None,
    reload_on_secret: list[str] | None = None,
) -> ServiceOptions:
    directories = _pairs("--service-secret", secrets, normalized)
    for name, text in directories.items():
        if not Path(text).expanduser().is_dir():
            fail(f"--service-secret {name}={text}: not a directory (it has a file for each key)", USAGE)
    return ServiceOptions(
        {name: Path(text).expanduser().resolve() for name, text in directories.items()},
        _numbers("--service-workers", workers, range(1, MOST_WORKERS + 1)),
        service_addresses(addresses),
        {
            name: Path(text).expanduser().resolve()
            for name, text in _pairs("--service-state", state, normalized).items()
        },
        metrics=frozenset(map(normalized, metrics or ())),
        env=_export_variables(env or []),
        memory=_numbers("--service-memory", memory, _MEMORY_MIB),
        tmp=_numbers("--service-tmp", tmp, _TMP_MIB),
        reload_on_secret=frozenset(map(normalized, reload_on_secret or ())),
    )


def _numbers(flag: str, given: list[str] | None, allowed: range) -> dict[str, int]:
    texts = _pairs(flag, given, normalized)
    for name, text in texts.items():
        if not re.fullmatch("[0-9]{1,9}", text) or int(text) not in allowed:
            fail(f"{flag} {name}={text}: allowed {allowed[0]}..{allowed[-1]}", USAGE)
    return {name: int(text) for name, text in texts.items()}


def _export_variables(given: list[str]) -> dict[str, dict[str, str]]:
    """Export the values of --service-env as JSON in one environment variable, for this process and its
    children.

    Each item of `given` is PACKAGE=NAME=VALUE. Return the variables of each package, including those that
    were exported before.
    """
    try:
        found = package_env.variables()
    except ValueError as error:
        fail(str(error), USAGE)
    for text in given:
        parts = re.fullmatch("([^=]+)=([^=]+)=(.*)", text, re.DOTALL)
        if parts is None:
            fail(f"--service-env {text}: not of the form PACKAGE=NAME=VALUE", USAGE)
        package, name, value = parts.groups()
        try:
            package_env.check_variable(name)
        except ValueError as error:
            fail(f"--service-env {package}: {error}", USAGE)
        found.setdefault(normalized(package), {})[name] = value
    if given:
        os.environ[package_env.VARIABLE] = json.dumps(found)
    return found


def service_addresses(given: list[str] | None, flag: str = "--service-address") -> dict[str, IPv4Address]:
    try:
        return link_local_service_addresses.parse_addresses(_pairs(flag, given, str))
    except ValueError as error:
        fail(f"{flag} {error}", USAGE)


def parse_cluster_dns(text: str) -> IPv4Address | None:
    if not text:
        return None

    hint = "use the nameserver in /etc/resolv.conf of an ordinary Pod"
    try:
        address = IPv4Address(text)
    except ValueError:
        fail(f"--cluster-dns {text}: not an IPv4 address ({hint})", USAGE)
    if address.is_unspecified or address.is_loopback or address.is_multicast:
        fail(f"--cluster-dns {text}: no Pod could reach a nameserver at this address ({hint})", USAGE)
    return address


def _pairs(flag: str, given: list[str] | None, key: Callable[[str], str]) -> dict[str, str]:
    found: dict[str, str] = {}
    for text in given or ():
        name, _, value = text.partition("=")
        if not name or not value:
            fail(f"{flag} {text}: not of the form NAME=VALUE", USAGE)
        if key(name) in found:
            fail(f"{flag} {name}: given twice", USAGE)
        found[key(name)] = value
    return found
