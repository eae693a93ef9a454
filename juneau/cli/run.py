"""`juneau run`: runs one untrusted command, whose egress is limited to some names."""

from __future__ import annotations

import atexit
import os
import re
import signal
import sys
from collections.abc import Callable, Sequence
from contextlib import suppress
from ipaddress import IPv4Network
from itertools import combinations
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Final, TextIO, TypeVar

import typer

from juneau.cli.terminal_output import FAILED, USAGE, fail, handled, need_linux, seconds

if TYPE_CHECKING:
    from juneau.netstack.impairment import Impairment
    from juneau.run import Network, Served
    from juneau.run.keys import Keys
    from juneau.run.profile import Options
    from juneau.run.sandbox.confinement import Files

_T = TypeVar("_T")
_PCAPNG: Final = b"\n\r\r\n"
"""The first bytes of a pcapng file."""
_QUEUE_S: Final = 0.05
"""With --rate, the link's queue holds at least what the link sends in this many seconds, and ten packets."""


def register(app: typer.Typer) -> None:
    app.command(context_settings={"allow_interspersed_args": False})(run)


@handled
def run(
    command: Annotated[
        list[str] | None, typer.Argument(metavar="-- CMD...", help="The command to run.")
    ] = None,
    allow: Annotated[
        list[str] | None,
        typer.Option(
            metavar="NAME[:PORT]", help="Allow example.com or *.example.com; without a port, 80 and 443."
        ),
    ] = None,
    allow_private: Annotated[
        list[str] | None, typer.Option(metavar="CIDR", help="Let allowed names have these private addresses.")
    ] = None,
    key: Annotated[
        list[str] | None,
        typer.Option(
            metavar="VARIABLE@HOST[:PORT]",
            help="Give CMD a placeholder in this variable, and put the key into its HTTPS calls to HOST.",
        ),
    ] = None,
    allow_other_keys: Annotated[
        list[str] | None,
        typer.Option(metavar="HOST", help="Let CMD send credentials of its own to this host of --key."),
    ] = None,
    learn: Annotated[
        bool, typer.Option("--learn", help="Allow every name, and print those that CMD resolved.")
    ] = False,
    allow_read: Annotated[
        list[Path] | None, typer.Option(help="Let CMD read this file or directory.")
    ] = None,
    allow_write: Annotated[
        list[Path] | None, typer.Option(help="Let CMD write there too. With .git, CMD can commit.")
    ] = None,
    hide: Annotated[
        list[Path] | None, typer.Option(help="Show CMD an empty file or directory in place of this one.")
    ] = None,
    home: Annotated[
        Path | None, typer.Option(metavar="DIR", help="Give CMD this home directory, which lasts.")
    ] = None,
    allow_unix_sockets: Annotated[
        bool,
        typer.Option(
            "--allow-unix-sockets", help="Let CMD use Unix sockets, in all directories that it sees."
        ),
    ] = False,
    env: Annotated[
        list[str] | None, typer.Option(metavar="NAME[=VALUE]", help="Pass on or set an environment variable.")
    ] = None,
    keep_fd: Annotated[
        list[str] | None, typer.Option(metavar="N", help="Pass on this file descriptor, beside 0, 1 and 2.")
    ] = None,
    profile: Annotated[
        list[Path] | None, typer.Option(metavar="FILE", help="Read options from this TOML file.")
    ] = None,
    print_profile: Annotated[
        bool,
        typer.Option(
            "--print-profile", help="Print the options as a profile. Only with --learn does CMD run first."
        ),
    ] = False,
    print_manifests: Annotated[
        bool, typer.Option("--print-manifests", help="Run nothing; print the network for a cluster.")
    ] = False,
    serve: Annotated[
        list[str] | None,
        typer.Option(
            metavar="NAME[:PORT]=TARGET",
            help="Answer at this name with what `juneau serve` takes, or with the server at localhost:PORT;"
            " by default at 80, and with TLS at 443.",
        ),
    ] = None,
    tls: Annotated[
        list[str] | None, typer.Option(metavar="NAME[:PORT]", help="Use TLS at this port of --serve too.")
    ] = None,
    http2: Annotated[
        list[str] | None,
        typer.Option(metavar="NAME[:PORT]", help="As --tls, and offer HTTP/2, as gRPC needs."),
    ] = None,
    publish: Annotated[
        list[str] | None,
        typer.Option(metavar="[OUTSIDE:]PORT", help="Let this machine reach a TCP port of CMD at 127.0.0.1."),
    ] = None,
    allow_loopback: Annotated[
        list[str] | None,
        typer.Option(metavar="[INSIDE:]PORT", help="Let CMD reach this TCP port of the machine's loopback."),
    ] = None,
    delay: Annotated[str, typer.Option(metavar="200ms", help="Add this to each round trip.")] = "",
    loss: Annotated[
        str, typer.Option(metavar="2%", help="Drop this share of the packets in each direction.")
    ] = "",
    seed: Annotated[
        str, typer.Option(metavar="N", help="Drop the same packets as in the run that printed this seed.")
    ] = "",
    rate: Annotated[
        str, typer.Option(metavar="10mbit", help="Limit each direction to so many bits a second.")
    ] = "",
    capture: Annotated[Path | None, typer.Option(metavar="FILE", help="Write the packets as pcapng.")] = None,
    user: Annotated[str, typer.Option(metavar="NAME_OR_ID", help="As root: run CMD as this user.")] = "",
) -> None:
    """Run an untrusted command that reaches only the allowed names.

    CMD runs without privileges: as you, also under sudo, and for root as nobody. It sees the system's
    directories, and writes to the working directory, except to .git. Options with a list may be repeated. The
    exit status is that of CMD.
    """
    from juneau.run.profile import Options

    given = Options(
        allow=allow or (),
        allow_private=allow_private or (),
        key=key or (),
        allow_other_keys=allow_other_keys or (),
        learn=learn,
        allow_read=[*map(str, allow_read or ())],
        allow_write=[*map(str, allow_write or ())],
        hide=[*map(str, hide or ())],
        home=str(home or ""),
        allow_unix_sockets=allow_unix_sockets,
        env=env or (),
        keep_fd=keep_fd or (),
        user=user,
        serve=serve or (),
        tls=tls or (),
        http2=http2 or (),
        publish=publish or (),
        allow_loopback=allow_loopback or (),
        delay=delay,
        loss=loss,
        seed=seed,
        rate=rate,
        capture=str(capture or ""),
    )
    on_command_line = {name: value for name, value in given._asdict().items() if value}
    profiles = profile or []
    options = _read_profiles(profiles).extended(on_command_line)
    network = _network(options)
    if print_profile:
        _check_printable(options, network)
    if print_manifests:
        if print_profile:
            fail("--print-manifests: omit it, or --print-profile", USAGE)
        _print_manifests(options, network)
    elif print_profile and not options.learn:
        _print_profile(options, sys.stdout)
    elif not command:
        raise typer.BadParameter("missing", param_hint="CMD")
    else:
        need_linux("run")
        _run(command, options, network, _files(options, given, profiles), print_profile=print_profile)


def _run(
    command: list[str], options: Options, network: Network, files: Files, *, print_profile: bool
) -> None:
    from juneau.base.outbound_proxy import Proxies
    from juneau.run import RunError, exit_status, say, session
    from juneau.run.sandbox.confinement import Confinement
    from juneau.run.sandbox.streams import Streams

    atexit.register(_flush_or_discard)
    try:
        if network.allowed or network.keys:
            network = network._replace(proxies=Proxies.read(os.environ))
        if network.proxies.warning:
            say(network.proxies.warning)
        env = [*options.env]
        if network.keys:
            network.keys.read()
            command = [*map(network.keys.without_keys, command)]
            env += network.keys.variables()  # the last value of a name counts
        if network.capture is not None:
            _check_replaceable(network.capture)
        streams = Streams(command, _parsed("--keep-fd", options.keep_fd, _number), keeps_stdout=print_profile)
        confinement = Confinement(files, env, unix_sockets=options.allow_unix_sockets, user=options.user)
        for name in network.proxies.variables_in(confinement.env):  # it may have a password
            del confinement.env[name]
            say(f"--env {name} is ignored, because juneau itself uses that proxy for the allowed hosts")
        if network.keys:  # --env may pass the same key under another name
            confinement.env = {
                name: network.keys.without_keys(value) for name, value in confinement.env.items()
            }
    except (ValueError, RunError) as error:
        fail(str(error), USAGE)
    if network.impairment and network.impairment.loss and not options.seed:
        say(f"--loss drops the packets of --seed {network.seed}")
    try:
        status, learned = session.run(command, streams, confinement, network)
    except RunError as error:
        fail(str(error), FAILED)
    if print_profile:
        _print_profile(options._replace(learn=False, allow=[*options.allow, *learned]), sys.__stdout__)
    elif options.learn:
        say("learned " + (" ".join(f"--allow {each}" for each in learned) or "no name"))
    if status == -signal.SIGINT:  # only then does a shell end the script around us
        _flush_or_discard()
        signal.signal(signal.SIGINT, signal.SIG_DFL)
        os.kill(os.getpid(), signal.SIGINT)
    raise typer.Exit(exit_status(status))


def _check_replaceable(capture: Path) -> None:
    """Raise ValueError if `capture` is an existing file with content other than pcapng.

    A user who forgets the value of --capture would otherwise overwrite the file that the next argument names.
    """
    with suppress(OSError):  # it is reported when the capture is opened
        if capture.is_file():
            with open(capture, "rb") as file:
                if file.read(len(_PCAPNG)) not in (b"", _PCAPNG):
                    raise ValueError(f"--capture {capture}: it exists, and is not pcapng (name another file)")


def _check_printable(options: Options, network: Network) -> None:
    if network.keys:
        from juneau.run.keys import is_in

        for variable, _ in network.keys.given:
            if any(is_in(each, variable) for each in options.env):
                fail(f"--print-profile: a value of --env has the key of {variable} (omit the value)", USAGE)
    try:
        options.check_printable()
    except ValueError as error:
        fail(f"--print-profile: {error}", USAGE)


def _print_profile(options: Options, stdout: TextIO | None) -> None:
    try:
        print(options.as_toml(), end="", file=stdout, flush=True)
    except OSError as error:
        _flush_or_discard()
        fail(f"--print-profile: {error.strerror}", FAILED)


def _flush_or_discard() -> None:
    """Flush stdout and stderr, and close a stream that cannot be flushed, as after a hangup.

    If Python itself failed to flush it at exit, it would replace the exit status by 120.
    """
    for stream in (sys.__stdout__, sys.__stderr__):
        if stream is not None and not stream.closed:
            try:
                stream.flush()
            except OSError:
                with suppress(OSError):
                    stream.close()


def _read_profiles(paths: Sequence[Path]) -> Options:
    from juneau.run import profile

    options = profile.Options()
    for path in paths:
        try:
            options = options.extended(profile.read(path))
        except ValueError as error:
            fail(str(error), USAGE)
    return options


def _files(options: Options, given: Options, profiles: Sequence[Path]) -> Files:
    """Return the files that the command may read or write, and those that are hidden from it.

    `options` combines the command line with the TOML files `profiles`, while `given` has only the command
    line. A path to read or hide that only a profile names need not exist.
    """
    from juneau.run.sandbox.confinement import Files

    optional = {*options.allow_read, *options.hide} - {*given.allow_read, *given.hide}
    return Files(
        readable=[*map(Path, options.allow_read)],
        writable=[*map(Path, options.allow_write)],
        hidden=[*map(Path, options.hide)],
        home=Path(options.home) if options.home else None,
        optional={*map(Path, optional)},
        profiles=[each for each in profiles if each.is_file()],  # not a pipe
    )


def _domains(options: Options) -> list[str]:
    domains = list(options.allow)
    if options.learn:
        domains.append("*")
    return list(dict.fromkeys(domains))


def _network(options: Options) -> Network:
    from juneau.model.domain_patterns import parse_with_ports
    from juneau.run import Network

    if options.seed and not options.loss:
        fail("--seed: it chooses the packets that --loss drops (add that)", USAGE)
    network = Network(
        allowed=_parsed("--allow", _domains(options), parse_with_ports),
        private=_parsed("--allow-private", options.allow_private, _private),
        learns=options.learn,
        keys=_keys(options),
        served=_with_tls(_parsed("--serve", options.serve, _served), options),
        published=_parsed("--publish", options.publish, _two_ports),
        opened=_parsed("--allow-loopback", options.allow_loopback, _two_ports),
        impairment=_impairment(options.delay, options.loss, options.rate),
        seed=_parsed("--seed", [options.seed or str(int.from_bytes(os.urandom(3)))], _number)[0],
    )
    if options.capture:
        network = network._replace(capture=_parsed("--capture", [options.capture], _direct)[0])
    for name in sorted({each.pattern for each in network.served} & dict(network.allowed).keys()):
        fail(f"--allow {name}: --serve gives that name the address of a handler (omit one of them)", USAGE)
    key_hosts = network.keys.hosts if network.keys else []
    for name in sorted({each.pattern for each in network.served}.intersection(key_hosts)):
        fail(f"--key for {name}: --serve gives that name the address of a handler (omit one of them)", USAGE)
    for one, other in combinations(network.served, 2):  # two handlers may be for TCP and for UDP
        if one.pattern == other.pattern and (one.local_port or other.local_port):
            for port in set(one.ports).intersection(other.ports):
                fail(f"--serve {one.pattern}:{port}: it has two targets (omit one of them)", USAGE)
    if len(dict(network.opened)) < len(network.opened):
        fail("--allow-loopback: one port inside leads to two of the machine", USAGE)
    return network


def _keys(options: Options) -> Keys | None:
    if not (options.key or options.allow_other_keys):
        return None
    from juneau.model.domain_patterns import parse_name
    from juneau.run.keys import Keys, parse

    keys = Keys(
        _parsed("--key", options.key, parse),
        _parsed("--allow-other-keys", options.allow_other_keys, parse_name),
    )
    for host in keys.other_keys_at:
        if host not in keys.hosts:
            fail(f"--allow-other-keys {host}: no --key has this host (for another host, use --allow)", USAGE)
    return keys


def _print_manifests(options: Options, network: Network) -> None:
    if network.keys:
        fail("--print-manifests: a cluster has no --key (there, the credential proxy adds keys)", USAGE)
    if network.served or network.published or network.opened or network.impairment or network.capture:
        fail("--print-manifests: a cluster has only --allow, --allow-private and --learn", USAGE)
    import yaml

    from juneau.run.network import objects

    manifests = objects(_domains(options), [*map(str, network.private)])
    print(yaml.safe_dump_all(manifests, sort_keys=False, default_flow_style=None), end="")


def _parsed(option: str, values: Sequence[str], parse: Callable[[str], _T]) -> list[_T]:
    try:
        return list(dict.fromkeys(map(parse, values)))
    except ValueError as error:
        fail(f"{option}: {error}", USAGE)


def _number(text: str) -> int:
    if not re.fullmatch("[0-9]{1,20}", text):
        raise ValueError(f"{text!r} is not a number")
    return int(text)


def _private(text: str) -> IPv4Network:
    from juneau.model.egress_destinations import PRIVATE, SPECIAL

    if any(map(IPv4Network(text).subnet_of, SPECIAL)):
        raise ValueError(
            f"{text} is always blocked: it is link-local, loopback or a cloud's metadata service"
        )
    if not any(map(IPv4Network(text).overlaps, PRIVATE)):
        raise ValueError(f"{text} is not a private range (a public server needs only --allow NAME)")
    return IPv4Network(text)


def _direct(text: str) -> Path:
    """Return `text` as an absolute path. Raise ValueError if it leads through a symbolic link.

    The command of an earlier run may have created such a link.
    """
    from juneau.run.sandbox.paths import is_direct

    if not is_direct(Path(text)):
        if os.path.exists(text) and not os.path.exists(os.path.realpath(text)):  # as bash's >(...)
            raise ValueError(f"{text}: a pipe or socket without a name (name a file, or one of mkfifo)")
        raise ValueError(
            f"{text}: a symbolic link leads to {os.path.realpath(text)!r} (name that, if you mean it)"
        )
    return Path(os.path.abspath(text))


def _served(text: str) -> Served:
    from juneau.model.domain_patterns import parse_port, parse_with_ports
    from juneau.run import Served
    from juneau.run.keys import TLS_PORT

    where, _, target = text.partition("=")
    if not target:
        raise ValueError(f"{text!r}: write NAME=FILE_OR_MODULE:NAME, such as api.example.com=mock.py:app")
    pattern, ports = parse_with_ports(where)
    if pattern.rpartition(".")[2] == "localhost":
        raise ValueError("localhost is the sandbox's own (choose another name, or see --allow-loopback)")
    served = Served(pattern, ports, target, tls_ports=tuple(port for port in ports if port == TLS_PORT))
    host, _, name = target.rpartition(":")
    if name.isdigit():
        if host not in ("localhost", "127.0.0.1"):
            raise ValueError(f"{target!r}: a server must be on this machine (write localhost:{name})")
        return served._replace(local_port=parse_port(name))
    from juneau.services.references import ServiceReference

    if ServiceReference(target).file is not None:
        _direct(os.path.expanduser(host))
    return served


def _with_tls(served: list[Served], options: Options) -> list[Served]:
    """Return the targets of --serve with --tls and --http2 applied. An option without a port covers all
    served ports of its name but 80. Exit if an option matches no target.
    """
    from juneau.model.domain_patterns import parse_with_ports

    named = [("--tls", each) for each in options.tls] + [("--http2", each) for each in options.http2]
    for option, text in named:
        [(pattern, ports)] = _parsed(option, [text], parse_with_ports)
        has_matched = False
        for index, each in enumerate(served):
            chosen = set(each.ports) - {80}
            if ":" in text:
                chosen = set(each.ports).intersection(ports)
            if each.pattern == pattern and chosen:
                has_matched = True
                served[index] = each._replace(
                    tls_ports=tuple(chosen.union(each.tls_ports)),
                    offers_http2=each.offers_http2 or option == "--http2",
                )
        if not has_matched:
            fail(f"{option} {text}: no --serve has this name and port (write the name as it is there)", USAGE)
    return served


def _two_ports(text: str) -> tuple[int, int]:
    from juneau.model.domain_patterns import parse_port

    first, _, second = text.partition(":")
    try:
        return parse_port(first), parse_port(second if ":" in text else first)
    except ValueError:
        raise ValueError(f"{text!r}: allowed a port or two, such as 8000 or 9000:8000") from None


def _impairment(delay: str, loss: str, rate: str) -> Impairment | None:
    if not (delay or loss or rate):
        return None
    from juneau.netstack.impairment import Impairment

    if not re.search("[a-z]|^0?$", delay):
        fail(f"--delay {delay}: it needs a unit (write it as 200ms or 1s)", USAGE)
    round_trip = seconds(delay or "0", "--delay")
    share = re.fullmatch(r"(\d+(?:\.\d+)?)%", loss or "0%")
    if share is None or float(share[1]) > 100:
        fail(f"--loss {loss}: not a percentage (write it as 2%)", USAGE)
    speed = re.fullmatch(r"(\d+(?:\.\d+)?) ?([kmg]?)bit(/s)?", rate.lower() or "0bit")
    bits = 0
    if speed:
        bits = int(float(speed[1]) * {"": 1, "k": 1e3, "m": 1e6, "g": 1e9}[speed[2]])
    if rate and not bits:
        fail(f"--rate {rate}: not a speed (write it as 500kbit or 10mbit)", USAGE)
    queue = max(int(bits / 8 * max(round_trip, _QUEUE_S)), 10 * 1500)
    return Impairment(float(share[1]) / 100, int(round_trip / 2 * 1e6), bandwidth=bits, queue_bytes=queue)
