"""The *describer*: a confined child of the webhook, the controller or the preflight, which imports a package.

It describes the package's services, and then gives a verdict on each question about their settings. Each
reply is a line of JSON. `supervisor` is the other side.

As in a worker, pydantic is imported only after the package's libraries are on the path. It looks for plugins
once, and would miss those of the package.
"""

from __future__ import annotations

import faulthandler
import json
import os
import pickle
import signal
import sys
from collections.abc import Iterable, Iterator, Mapping
from ipaddress import IPv4Address
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import juneau
from juneau.base import package_env
from juneau.linux import capabilities, landlock, seccomp
from juneau.linux.parent_death import signal_at_end
from juneau.services import isolation
from juneau.services.framework import VirtualService
from juneau.services.packages import ServicePackage
from juneau.services.references import short
from juneau.supervision.memory_limit import MemoryLimit
from juneau.supervision.visible_files import ETC, WRITABLE, shown
from juneau.worker.load import LoadError, load_package
from juneau.worker.members import claim_of
from juneau.worker.process.sandbox import PROCESSES
from juneau.worker.servers.process import prepare

if TYPE_CHECKING:
    from juneau.model.virtual_service_settings import ServiceSettings

_MOST_PROBLEMS: Final = 64
"""A verdict has no more, because the parent caches it."""


class DescriberConfig(NamedTuple):
    package: ServicePackage
    link_local: Mapping[str, IPv4Address]
    memory_bytes: int
    readable: tuple[Path, ...] = ()
    """The paths that the operator has allowed with --allow-read."""


def _confine(config: DescriberConfig) -> None:
    """Leave this process the files, the system calls and the memory of the package's worker."""
    capabilities.keep_only()
    capabilities.forbid_new_privileges()
    signal_at_end(signal.SIGKILL)
    if not landlock.why_missing():  # otherwise the parent warns
        landlock.restrict(_readable(config), [*WRITABLE, Path(os.environ["TMPDIR"]), Path("/dev")])
    seccomp.restrict()
    MemoryLimit(config.memory_bytes, PROCESSES).install()


def _readable(config: DescriberConfig) -> list[Path]:
    code = [Path(juneau.__file__).parent, *map(Path, isolation.with_shared(config.package.sites))]
    for reference in config.package.references:
        code += filter(None, (reference.directory, reference.source))
    etc = [Path("/etc", name) for name in (*ETC, "resolv.conf")]

    # In /proc, Landlock itself closes the memory, the files and the variables of other processes.
    return [*shown([*code, *config.readable]), *etc, Path("/proc"), Path("/sys")]


def _replies(config: DescriberConfig, questions: Iterable[bytes]) -> Iterator[object]:
    """Yield the description of the package, and then a verdict for each question. Raises LoadError."""
    services = load_package(config.package)
    claims = [claim_of(service, config.link_local) for service in services]
    models = {claim.name: claim.settings for claim in claims if claim.settings}
    yield [
        {
            "name": claim.name,
            "offset": claim.offset,
            "pod_file": claim.pod_file,
            "pod_env": claim.pod_env,
            "defaults": _verdict(claim.settings, {}, ignore_unknown=False) if claim.settings else None,
            "runs_where_enabled": type(service).applies_to is VirtualService.applies_to,
        }
        for service, claim in zip(services, claims, strict=True)
    ]

    for line in questions:
        name, given, ignore_unknown = json.loads(line)
        yield _verdict(models[name], json.loads(given), ignore_unknown=ignore_unknown)


def _verdict(model: type[ServiceSettings], given: dict[str, Any], *, ignore_unknown: bool) -> dict[str, Any]:
    """Return the fields of a `Verdict`."""
    from juneau.model.virtual_service_settings import InvalidSettings, read

    verdict: dict[str, Any] = {}
    try:
        settings = read(model, given, ignore_unknown=ignore_unknown)
        verdict["enabled"] = bool(settings.enabled)
        verdict["servers"] = [
            (str(field), str(host), _number(port)) for field, host, port in settings.named_servers()
        ]
    except InvalidSettings as error:
        verdict["problems"] = error.problems[:_MOST_PROBLEMS]
    except MemoryError:  # only a new process recovers from a leak
        raise
    except SystemExit as error:
        verdict["error"] = repr(error)
    except Exception as error:  # noqa: BLE001 - raised by the service's code
        verdict["error"] = short(error)
    return verdict


def _number(port: Any) -> int | None:
    """Return the port that `named_servers` has given, or None if that is no number."""
    try:
        return int(port)
    except (TypeError, ValueError):
        return None


def main(channel: int) -> None:
    """Serve the parent on the socket with the descriptor `channel`."""
    os.set_inheritable(channel, False)
    with open(channel, "rb", closefd=False) as questions, open(channel, "w", buffering=1) as replies:
        config: DescriberConfig = pickle.load(questions)
        if sys.platform == "linux":
            _confine(config)
        isolation.keep_only(config.package.sites)
        package_env.set_variables(config.package.name)
        faulthandler.enable()
        prepare(state=None)  # so that an import behaves as in a worker

        # A reply that is a string says why this process ends.
        try:
            for reply in _replies(config, questions):
                print(json.dumps(reply), file=replies)
        except LoadError as error:
            print(json.dumps(str(error)), file=replies)
        except MemoryError:
            print(json.dumps(f"it has used up its {config.memory_bytes >> 20} MiB of memory"), file=replies)


if __name__ == "__main__":
    main(int(sys.argv[1]))
