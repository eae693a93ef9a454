"""Find bugs in an unchanged TCP or UDP server, from one ordinary session, or in a client.

    def test_server():
        fuzz(main, tcp=80, client=talk)

    def test_client():
        fuzz(main, tcp=80, calls=calls)

`session` may be a Hypothesis strategy, and `NetworkMachine` and `ServerMachine` are the bases of state
machines. See docs/tools/fuzz-a-server.md.

To read the code, start with `search`, which drives the others: `cases` makes variations of the session, `run`
performs one on a fresh server, and `checks` judges the outcome.
"""

from __future__ import annotations

import os
import re
import ssl
import sys
import tempfile
import warnings
from collections.abc import Callable, Collection, Iterable
from pathlib import Path
from typing import Any, TypedDict, Unpack

import hypothesis
from hypothesis.strategies import SearchStrategy

from juneau.testing.conversation import Conversation
from juneau.testing.fuzz.async_rules.machine import NetworkMachine, initialize, invariant, rule
from juneau.testing.fuzz.checks import CHECKS
from juneau.testing.fuzz.clients.checks import KINDS
from juneau.testing.fuzz.clients.driver import CallFault
from juneau.testing.fuzz.clients.search import ClientSearch
from juneau.testing.fuzz.interference.others import OtherVpc, RacingClient
from juneau.testing.fuzz.machine import Connection, ServerMachine
from juneau.testing.fuzz.options import (
    accepted_in,
    check_call_runs,
    check_outside_network,
    checks_to_skip,
    subject_of,
)
from juneau.testing.fuzz.recording import record
from juneau.testing.fuzz.report import BugsFound, Finding, Report
from juneau.testing.fuzz.run import Case
from juneau.testing.fuzz.script import Arguments, Function
from juneau.testing.fuzz.search import Reporting
from juneau.testing.fuzz.server_search import ServerSearch
from juneau.testing.fuzz.service_inputs import read_inputs
from juneau.testing.fuzz.session import Steps, is_valid, messages
from juneau.testing.fuzz.strategy_search import StrategySearch, errors_of_strategy
from juneau.testing.fuzz.target import (
    FuzzError,
    Target,
    has_own_class,
    is_handler,
    load,
    load_for_tenants,
    load_function,
    load_server,
    real_address,
)
from juneau.testing.strategies import Pause, Receive, Reconnect, Send, Shutdown, StartTls, Step
from juneau.worker.load import ServiceReference

__all__ = [
    "CHECKS",
    "BugsFound",
    "CallFault",
    "Connection",
    "Finding",
    "FuzzError",
    "NetworkMachine",
    "Options",
    "OtherVpc",
    "RacingClient",
    "Report",
    "ServerMachine",
    "check_tenants",
    "fuzz",
    "initialize",
    "invariant",
    "replay",
    "rule",
]


class Options(TypedDict, total=False):
    """Arguments of both `fuzz` and `replay`. A function may also be given as "FILE_OR_MODULE:NAME"."""

    tcp: int | None
    """The server's TCP port. Without `tcp` and `udp`, the only port on which the server listens is used."""
    udp: int | None
    """The server's UDP port. Without `tcp` and `udp`, the server's only port is used, whether TCP or UDP."""
    client: Callable[[str, int], object] | str | None
    """A function `client(host, port)`, async or blocking, that performs the ordinary session."""
    session: bytes | Iterable[bytes | Step] | SearchStrategy[Any] | str | None
    """The ordinary session as messages or exact steps, in place of `client`. It may also be a Hypothesis
    strategy that draws such sessions, or single messages."""
    calls: Callable[[str, int], object] | str | None
    """A function `calls(host, port)`, async or blocking, that makes a client to fuzz, and returns two or more
    functions that each make a call with it. It takes the place of `client` and `session`. The server may then
    be "localhost:PORT"."""
    tls: bool | ssl.SSLContext
    """Whether to send `session` inside TLS. An SSLContext, as for a client certificate, also applies to a
    session that is recorded from `client`."""
    check: Callable[[Conversation], object] | str | None
    """The user's own check, which is called after each case, in the server's process. It fails by raising, or
    by returning False."""
    setup: Callable[[Any], object] | str | None
    """A function that gets each `Network` before the server starts, to add hosts that the server needs."""
    service_secret: str | os.PathLike[str] | None
    """The Secret of a service: a directory with a file for each key."""
    service_settings: Collection[str] | None
    """The settings of a service, each as FIELD=VALUE, like `--setting` of `juneau serve`."""
    service_state: str | os.PathLike[str] | None
    """A directory. In each case, the state directory of a service begins as a copy of it."""
    skip: Collection[str]
    """The names of the checks to turn off, from `CHECKS`, such as "leaks"."""
    tenants: bool | None
    """Whether to check that the server keeps VPCs apart. That is the default for a class of a service. With
    True, a handler, an application or a function runs as a service, as with `juneau serve`."""
    strict: bool
    """Whether to also report races, exceptions that are logged while bad input is refused, and behaviour that
    may be intended."""
    accept: str | os.PathLike[str] | None
    """The path of a file of known findings, which then raise no BugsFound. Each line has an id and the
    reason.
    """
    run_scripts: bool
    """Whether to check each finding by running the script that is generated to reproduce it, which runs the
    program on kernel sockets (default: True).
    """
    output: str | os.PathLike[str] | None
    """The directory for the files of each finding, such as its packet capture and the test that reproduces
    it. The default is a temporary one.
    """


def fuzz(
    server: Any,
    *,
    budget_s: float = 30.0,
    settings: hypothesis.settings | None = None,
    examples: Iterable[Any] | None = None,
    seed: int | None = None,
    max_findings: int | None = None,
    progress: Callable[[str], object] | None = None,
    on_finding: Callable[[Finding], object] | None = None,
    **options: Unpack[Options],
) -> Report:
    """Fuzz `server`, which is a function without arguments that starts one, or whatever `juneau serve` takes.

    Try cases for `budget_s` of CPU time, in an order that `seed` decides. `settings` are for Hypothesis.
    `examples` go with a strategy, and are tried before what it draws. `on_finding` gets each finding during
    the search, as soon as no better case can replace it. Raise BugsFound, which is an AssertionError, if
    there are findings, and FuzzError if the fuzzer cannot run, or if a check that is on cannot judge.

    Pass one of these three:

    - `client` is a function `talk(host, port)`, async or blocking, whose session is recorded.
    - `session` is a list of messages or of steps, or a Hypothesis strategy. A strategy may draw bytes, of
      which up to 8 make a session; or a list of bytes, where the client waits for each reply and stops if the
      server closes; or a list of steps, as `conversations` does. If no step is a `Receive`, the client reads
      at the end.
    - `calls` fuzzes a client instead of the server.

    With `tls`, the messages are sent inside TLS. For a client certificate, pass an `SSLContext`, also with
    `client`. A server that refuses the handshake gives a FuzzError.

    `check` gets each conversation as one tuple of `sent`, `received` and `complete`, also for mutated input,
    and fails by raising or by returning False. `setup` is a function, not async, that gets each new
    `Network`, to add upstream hosts, or a VPC with a service's settings.

    The whole budget is used, and shrinking takes up to 3 s more for each finding, or 20 s with a strategy.
    Hypothesis draws at most `max_examples` cases, by default with your profile and its database, but without
    the deadline and the health checks. With a strategy, it gets up to 70 % of the budget. The rest is for the
    systematic cases of the drawn session that has the most kinds of messages.

    `tcp`, `udp`, `skip`, `tenants`, `strict`, `accept`, `max_findings`, `output` and `run_scripts` are like
    the options of `juneau fuzz`. Without findings, return the `Report`.
    """
    __tracebackhide__ = True
    if not budget_s > 0 or (max_findings is not None and max_findings < 1):
        raise FuzzError(f"fuzz: {budget_s=}, {max_findings=} (allowed: more than 0)")
    check_call_runs("progress", progress)
    check_call_runs("on_finding", on_finding)
    if not isinstance(settings, hypothesis.settings | None):
        raise FuzzError(f"settings: {settings!r} is not allowed (pass hypothesis.settings(…))")
    search = _prepare(server, options)
    if examples is not None:
        if not isinstance(search, StrategySearch):
            raise FuzzError("examples: they go with a strategy (pass one as session, or call replay)")
        search.add_examples(examples)
    if options.get("tenants") and type(search) is ServerSearch:
        search.require_reply()
    search.report.subject = subject_of(server, options)
    search.max_findings = max_findings
    search.progress = progress or search.progress
    search.on_finding = on_finding or search.on_finding
    try:
        search.fuzz(budget_s, settings or hypothesis.settings(), seed)
    except (KeyboardInterrupt, FuzzError) as error:
        report = search.finish()
        report.error = str(error) or "interrupted"
        if report.findings:
            error.add_note(report.summary if on_finding else str(report))
        if isinstance(error, FuzzError):
            error.report = report
        raise
    report = _passed(search)
    if search.warning and progress is None:
        warnings.warn(search.warning, RuntimeWarning, stacklevel=2)
    return report


def check_tenants(server: Any, **options: Unpack[Options]) -> Report:
    """Check only that `server` keeps VPCs apart, with all cases that `fuzz` has for that, and no budget.

    Pass `session` or `client`. The session should store something, and read it in a later message. Raise
    BugsFound at the first finding, and FuzzError if no verdict is possible: if a case cannot run, if the
    session itself makes the service raise, or if a real server keeps the data of earlier cases.
    """
    __tracebackhide__ = True
    if options.get("tenants") is False or "tenants" in checks_to_skip(options.get("skip", ())):
        raise FuzzError("check_tenants: its only check is turned off (omit `tenants` and `skip`)")
    options["tenants"] = True
    search = _prepare(server, options)
    if type(search) is not ServerSearch:
        raise FuzzError("check_tenants: it needs one session (pass a strategy to fuzz instead)")

    search.report.subject = subject_of(server, options)
    search.max_findings = 1
    search.check_tenants()
    return _passed(search)


def _passed(search: ServerSearch | ClientSearch) -> Report:
    """Return the report of a search that has ended. Raise BugsFound for findings, and FuzzError if their
    absence proves nothing.
    """
    __tracebackhide__ = True
    report = search.finish()
    if report.findings:
        raise BugsFound(report)
    report.error = search.why_no_verdict()
    if report.error:
        error = FuzzError(report.error)
        error.report = report
        raise error
    return report


def replay(
    server: Any,
    *,
    steps: Iterable[Step] | None = None,
    clients: int = 1,
    split: int = 0,
    reset_after: int = 0,
    short_sends: bool = False,
    counts_objects: bool = False,
    other: OtherVpc | RacingClient | None = None,
    other_steps: Iterable[Step] | None = None,
    faults: Iterable[CallFault] = (),
    **options: Unpack[Options],
) -> None:
    """Run one case with the checks of `fuzz`. Raise BugsFound for a finding, and FuzzError if it cannot run.

    `clients` is the number of clients that perform `steps` at once; the default steps are the session. The
    link cuts their segments to `split` bytes, and resets the connection after `reset_after` of their packets.
    0 turns either off. With `short_sends`, the server's `send` takes only a part of its data. With
    `counts_objects`, further clients repeat the steps, to show objects that accumulate.

    `other` is a second client, which performs `other_steps`, by default the session. Only "tenants" or
    "races" is then checked. With the option `calls`, the case is `faults` instead.
    """
    __tracebackhide__ = True
    case = Case(_checked_steps(steps), clients, split, reset_after, short_sends, counts_objects, other)
    other_steps = _checked_steps(other_steps)
    if not isinstance(other, OtherVpc | RacingClient) and (other, other_steps) != (None, None):
        raise FuzzError(f"replay: {other=} (a second client is an OtherVpc or a RacingClient)")
    if isinstance(other, OtherVpc):
        options["tenants"] = True
    if clients < 1 or split < 0 or reset_after < 0:
        raise FuzzError(f"replay: {clients=}, {split=}, {reset_after=} (allowed: at least 1, 0 and 0)")
    faults = tuple(faults)
    has_wrong_arguments = bool(faults) if options.get("calls") is None else case != Case(None)
    if has_wrong_arguments:
        raise FuzzError("replay: `faults` go with `calls`, and the other parts of a case with a session")
    for fault in faults:
        _check_fault(fault)
    search = _prepare(server, options)
    search.report.subject = subject_of(server, options)
    if isinstance(search, ClientSearch):
        search.replay(faults)
    elif other is not None:
        search.replay(_with_second_client(case, other_steps, search.session.steps))
    else:
        search.replay(case._replace(steps=search.plain.steps) if steps is None else case)
    if search.report.findings:
        raise BugsFound(search.finish())


def _checked_steps(given: Iterable[Step] | None) -> Steps | None:
    steps = None if given is None else tuple(given)
    if steps is not None and not (all(isinstance(step, Step) for step in steps) and is_valid(steps)):
        raise FuzzError(
            "replay: steps must be those of juneau.testing.strategies, with no Send after Shutdown"
        )
    return steps


def _with_second_client(case: Case, other_steps: Steps | None, session: Steps) -> Case:
    """Return `case` with the steps of both clients, which default to `session`, or raise FuzzError."""
    other = case.other
    assert other is not None
    if case != Case(case.steps, other=other):
        raise FuzzError("replay: `other` goes only with `steps` and `other_steps`")

    steps = session if case.steps is None else case.steps
    other_steps = session if other_steps is None else other_steps
    is_race = isinstance(other, RacingClient)
    needs_message = isinstance(other, RacingClient) or other.when in ("between", "deleted")
    if needs_message and not 0 <= other.at < len(messages(steps)):
        raise FuzzError(f"replay {other}: the steps have no message {other.at} (they count from 0)")
    if is_race and not messages(other_steps):
        raise FuzzError(f"replay {other}: `other_steps` has no message")
    return Case(steps, other=other, other_steps=other_steps)


def _check_fault(fault: CallFault) -> None:
    if (
        fault.kind not in KINDS
        or fault.beside not in ("", "before", "after")
        or fault.call < -1
        or min(fault.at, fault.length) < 0
        or not isinstance(fault.data, bytes)
    ):
        raise FuzzError(f"replay: {fault} is invalid (kinds: {', '.join(KINDS)})")


def _prepare(server: Any, options: Options) -> ServerSearch | ClientSearch:
    """Check the options, load the server, and return the object that generates and runs the cases: a
    `ClientSearch` with the option `calls`, and otherwise a `ServerSearch`. A single ordinary session is run
    and recorded here.
    """
    unknown = options.keys() - Options.__annotations__.keys()
    if unknown:
        raise TypeError(f"unexpected keyword argument {min(unknown)!r}")
    check_outside_network()
    _check_ports(options)
    skip = checks_to_skip(options.get("skip", ()))
    strict = options.get("strict", False)
    tls = bool(options.get("tls"))
    _check_session_source(server, options)
    session = _session(options.get("session"))
    output = _directory(options.get("output"))
    reporting = Reporting(accepted_in(options.get("accept")), output, options.get("run_scripts", True))
    target = _target(server, options)
    arguments = _arguments_as_code(server, target, options)
    if target.calls is not None:
        return ClientSearch(target, arguments, skip=skip, strict=strict, reporting=reporting)
    if isinstance(session, SearchStrategy):
        return StrategySearch(
            target, session, arguments, tls=tls, skip=skip, strict=strict, reporting=reporting
        )
    target, plain = record(target, session, tls=tls)
    return ServerSearch(target, plain, arguments, skip=skip, strict=strict, reporting=reporting)


def _check_ports(options: Options) -> None:
    tcp = options.get("tcp")
    udp = options.get("udp")
    ports = [port for port in (tcp, udp) if port is not None]
    if len(ports) > 1 or not all(isinstance(port, int) and 0 < port < 65_536 for port in ports):
        raise FuzzError(f"fuzz: {tcp=}, {udp=} (pass one port, 1 to 65535)")
    if udp and options.get("tls"):
        raise FuzzError("fuzz: TLS needs TCP (DTLS is not supported)")


def _check_session_source(server: Any, options: Options) -> None:
    """Raise FuzzError unless exactly one of `client`, `session` and `calls` is given.

    Also raise it for a server "localhost:PORT" without `calls`, and for `calls` with `udp`, `tls` or `check`.
    """
    if sum(options.get(key) is not None for key in ("client", "session", "calls")) != 1:
        raise FuzzError(
            "fuzz: it needs one ordinary session (pass either a client, the session's bytes or calls)"
        )
    real = real_address(server, options.get("tcp"))
    if options.get("calls") is None and real:
        raise FuzzError(f"fuzz {server}: a running server only serves for fuzzing a client (pass --calls)")
    if options.get("calls") is not None and any(options.get(key) for key in ("udp", "tls", "check")):
        raise FuzzError(
            "fuzz: --calls goes with none of --udp, --tls and --check (the client may use TLS itself)"
        )
    if options.get("calls") is not None and options.get("tenants"):
        raise FuzzError("fuzz: --tenants checks a server, and --calls a client (pass a session instead)")


def _target(server: Any, options: Options) -> Target:
    """Return the `Target` to fuzz: the server, its port, and the functions in the options `client`, `calls`,
    `check` and `setup`. Those that are given as "FILE_OR_MODULE:NAME" are imported.
    """
    tcp = options.get("tcp")
    udp = options.get("udp")
    tls = options.get("tls")
    real = real_address(server, tcp)
    tenants = options.get("tenants")
    loaded = load_for_tenants(server, tcp, udp) if tenants else real or load_server(server, tcp, udp)
    try:
        inputs = read_inputs(
            loaded,
            options.get("service_secret"),
            options.get("service_settings"),
            options.get("service_state"),
        )
    except ValueError as error:
        raise FuzzError(str(error)) from None
    target = Target(
        loaded,
        real.port if real else tcp or udp,
        udp is not None,
        load_function(options.get("client"), "client", "host", "port"),
        load_function(options.get("check"), "check", "conversation"),
        load_function(options.get("setup"), "setup", "network"),
        tls if isinstance(tls, ssl.SSLContext) else None,
        load_function(options.get("calls"), "calls", "host", "port"),
        has_tenants=has_own_class(loaded) if tenants is None else tenants,
        inputs=inputs,
    )
    check_call_runs("setup", target.setup)
    check_call_runs("client", target.client, is_awaited=True)
    check_call_runs("check", target.check, is_awaited=True)
    return target


def _arguments_as_code(server: Any, target: Target, options: Options) -> Arguments:
    """Return the arguments for the call of `replay` in the test that is generated for a finding, by parameter
    name. Each is Python source text, a `Function` that the test imports, or a path.
    """
    given = {"server": server, "tls": target.tls}
    given |= {key: options.get(key) for key in ("client", "calls", "check", "setup", "strict", "tenants")}
    arguments: dict[str, str | Function | Path] = {
        key: _code(key, value) for key, value in given.items() if value
    }
    directories = {"service_secret": target.inputs.secret, "service_state": target.inputs.state}
    arguments |= {key: path for key, path in directories.items() if path is not None}
    if target.inputs.settings:
        arguments["service_settings"] = repr(options["service_settings"])

    function = arguments["server"]
    if isinstance(function, Function) and options.get("tcp") and is_handler(server):
        arguments["server"] = function._replace(is_handler=True)
    return arguments


def _session(given: Any) -> list[bytes | Step] | SearchStrategy[Any] | None:
    reference = re.fullmatch(r".+:[\w.]+(\(\))?", given) if isinstance(given, str) else None
    if reference:
        given = load(given)
    if callable(given) and not isinstance(given, SearchStrategy):  # as `st.composite` returns it
        with errors_of_strategy():
            given = load_function(given, "session")()
    if isinstance(given, SearchStrategy) or (given is None and not reference):
        return given
    if reference:
        raise FuzzError(f"session {reference[0]}: not a Hypothesis strategy")
    items: list[Any] = (
        list(given) if isinstance(given, Iterable) and not isinstance(given, bytes | str) else [given]
    )
    for item in items:
        if not isinstance(item, bytes | Send | Receive | Pause | Shutdown | StartTls | Reconnect):
            raise FuzzError(f"session: {item!r} is neither bytes nor a step of an ordinary client")
    return items


def _directory(output: str | os.PathLike[str] | None) -> Path | None:
    if output is None:
        return None
    try:
        Path(output).mkdir(parents=True, exist_ok=True)
        tempfile.TemporaryFile(dir=output).close()
    except OSError as error:
        raise FuzzError(f"output {output}: {error.strerror} (name a writable directory)") from error
    return Path(output).resolve()


def _code(key: str, value: Any) -> str | Function:
    """Return how a generated test spells the argument `key`: as a `Function` to import, as a literal, or as
    the name of a variable that the user has to define.
    """
    if isinstance(value, str) and ":" in value and not value.rpartition(":")[2].isdigit():
        where, _, attribute = value.rpartition(":")
        return Function(ServiceReference(value).file or where, attribute)
    if isinstance(value, str | bool):
        return repr(value)
    name: str = getattr(value, "__name__", "")
    module = sys.modules.get(getattr(value, "__module__", ""))
    if module is not None and module.__name__ != "__main__" and getattr(module, name, None) is value:
        return Function(module.__name__, name)
    return name if name.isidentifier() else key
