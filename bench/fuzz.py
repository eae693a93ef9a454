"""Measure `juneau fuzz`: `python -m bench.fuzz`. It fails if a result is wrong.

The fuzzer must find five public bugs, but not in the releases that fix them. It installs these with pip.
The same goes for three bugs and the models of `bench.fuzz_models`, and three more and `bench.race_models`.
The model of `bench.fuzz_upstream` must find five planted bugs, and must pass the programs without them.
With `--depth`, it shows instead how many cases a second aiosmtpd gets, and which share of branches they take.
"""

from __future__ import annotations

import argparse
import asyncio
import dis
import json
import logging
import os
import re
import subprocess
import sys
import tempfile
from collections.abc import Iterable
from pathlib import Path
from types import FrameType
from typing import Any, Final, NamedTuple

from bench import machine

ROOT: Final = Path(__file__).parents[1]
LIMIT_S: Final = 90
"""CPU seconds for one command, with the shrinking of its findings."""
MODEL_S: Final = 15
"""CPU seconds in which a model must find its bug and shrink the example."""
MODEL_EXAMPLES: Final = 100
PLANTED_S: Final = 30
"""CPU seconds in which the model must find a planted bug."""
PLANTED_EXAMPLES: Final = 200
_ARCS: Final = "JUNEAU_BENCH_ARCS"
_GET: Final = r"GET %s HTTP/1.1\r\nHost: a\r\n\r\n"
_WEBSOCKET: Final = (
    r"GET /feed HTTP/1.1\r\nHost: a\r\nConnection: upgrade\r\nUpgrade: websocket\r\n"
    r"Sec-WebSocket-Key: anVuZWF1IGZ1enogdGVzdA==\r\nSec-WebSocket-Version: 13\r\n\r\n"
)
_UPLOAD: Final = (
    r"PUT /files HTTP/1.1\r\nHost: a\r\nContent-Length: 41\r\n"
    r"Content-Type: multipart/mixed; boundary=part\r\n\r\n--part\r\nA: b\r\n\r\nsome contents\r\n--part--\r\n"
)


class Bug(NamedTuple):
    package: str
    broken: str
    fixed: str
    finding: str
    """A regular expression for its first line. A release that fixes the bug often has others."""
    server: str
    messages: tuple[str, ...]


BUGS: Final = {
    "cut URL": Bug(
        "uvicorn", "0.17.4", "0.17.5", "HttpParserCallbackError.*valid", "httptools", (_GET % "/wait/0",)
    ),
    "cut multipart body": Bug("aiohttp", "3.10.2", "3.10.3", "at multipart.py.*valid", "aiohttp", (_UPLOAD,)),
    "slow pipelined request": Bug(
        "uvicorn",
        "0.27.0",
        "0.27.1",
        "LocalProtocolError.*valid",
        "h11",
        (_GET % "/wait/0", _GET % "/wait/7"),
    ),
    "reset before an upgrade": Bug(
        "aiohttp", "3.13.4", "3.14.0", "AssertionError at web_ws.py.*valid", "aiohttp", (_WEBSOCKET,)
    ),
    "slow WebSocket reader": Bug("uvicorn", "0.52.0", "0.52.1", "^buffers", "websockets", (_WEBSOCKET,)),
}


class ModelBug(NamedTuple):
    package: str
    broken: str
    fixed: str
    finding: str
    """A regular expression for the error and the smallest example. The fixed release must have no error."""
    machine: str
    """The model's module in `bench`, and its class."""


MODEL_BUGS: Final = {
    "ping between compressed fragments": ModelBug(  # aiohttp#12988
        "aiohttp", "3.14.1", "3.14.2", r"state\.echo\(.*pings=True", "fuzz_models:PingsBetweenFragments"
    ),
    "ping before the first message": ModelBug(
        "aiohttp",
        "3.14.3",
        "3.14.4",
        r"(?s)1002 \(protocol error\).*state\.echo\(",
        "fuzz_models:PingsBetweenMessages",
    ),
    "paused connection in the pool": ModelBug(  # aiohttp#10169
        "aiohttp",
        "3.11.10",
        "3.11.11",
        r"(?s)TimeoutError.*state\.request\(.*state\.request\(",
        "fuzz_models:Downloads",
    ),
    "pong of a cancelled ping": ModelBug(
        "websockets", "14.1", "14.2", r"(?s)InvalidStateError.*state\.ping\(", "race_models.websocket:Machine"
    ),
    "leak of a cancelled connect": ModelBug(
        "websockets",
        "10.1",
        "10.2",
        r"(?s)leak: .*a connection to.*state\.cancel_rule\(",
        "race_models.websocket:Machine",
    ),
    "closed session ends the connection": ModelBug(
        "asyncssh",
        "2.16.0",
        "2.17.0",
        r"(?s)SSH connection closed.*state\.run_together\(",
        "race_models.ssh:Machine",
    ),
}


class Planted(NamedTuple):
    machine: str
    """The model's class in `bench.fuzz_upstream`."""
    finding: str | None
    """A regular expression for the error and the smallest example, or None for a correct program."""


_CUT: Final = r"(reset|end)_upstream_answer"
PLANTED: Final = {
    "a cut download is kept": Planted("KeepsCutDownload", rf"(?s)a wrong file.*{_CUT}"),
    "a half-written file is served": Planted("ServesHalfWrittenFile", r"(?s)a wrong file.*delay_upstream"),
    "a lock stays held": Planted("KeepsLock", r"(?s)(never finish|not finished).*upstream"),
    "a broken connection returns to the pool": Planted(
        "PoolsBrokenConnection", rf"(?s)without a fault.*{_CUT}"
    ),
    "a late answer goes to the next caller": Planted(
        "PassesOnLateAnswer", r"(?s)a wrong file.*upstream=True"
    ),
    "correct cache": Planted("CorrectCache", None),
    "correct proxy": Planted("CorrectProxy", None),
}
_MAIL: Final = (
    *(r"ehlo c\r\n", r"mail FROM:<a@example.com> size=22\r\n", r"rcpt TO:<b@example.com>\r\n", r"data\r\n"),
    *(r"Subject: hi\r\n\r\nhello\r\n.\r\n", r"QUIT\r\n"),
)


async def _application(scope: Any, receive: Any, send: Any) -> None:
    await receive()
    if scope["type"] == "http":
        await asyncio.sleep(7 if scope["path"].endswith("/7") else 0.001)
        await send({"type": "http.response.start", "status": 200})
        await send({"type": "http.response.body", "body": scope["raw_path"]})
    else:
        for event in [{"type": "websocket.accept"}, *[{"type": "websocket.send", "text": "x" * 50_000}] * 80]:
            await send(event)
            await asyncio.sleep(0.001)


async def _uvicorn(**protocols: Any) -> None:
    import uvicorn

    await uvicorn.Server(uvicorn.Config(_application, lifespan="off", **protocols)).serve()


async def serve_httptools() -> None:
    await _uvicorn(http="httptools", ws="none")


async def serve_h11() -> None:
    await _uvicorn(http="h11", ws="none")


async def serve_websockets() -> None:
    await _uvicorn(http="h11", ws="websockets-sansio")


async def serve_aiohttp() -> None:
    from aiohttp import web
    from aiohttp.http import HttpProcessingError

    async def handle(request: Any) -> web.StreamResponse:
        if request.method == "PUT":
            try:
                return web.Response(
                    text=repr([await part.read() async for part in await request.multipart()])
                )
            except (AssertionError, LookupError, RuntimeError, ValueError, HttpProcessingError):
                logging.exception("bad upload")
                return web.Response(status=400)
        await asyncio.sleep(0.02)
        await (response := web.WebSocketResponse()).prepare(request)
        await response.receive()
        return response

    await asyncio.get_running_loop().create_server(web.Server(handle), port=8000)


async def serve_smtp() -> None:
    from aiosmtpd.handlers import Sink
    from aiosmtpd.smtp import SMTP

    await asyncio.get_running_loop().create_server(lambda: SMTP(Sink(), hostname="s"), port=8025)


def trace_aiosmtpd(network: object) -> None:
    """A `--setup`. It writes each new jump between two lines at once, because a run's process is killed."""
    log, seen, files = os.open(os.environ[_ARCS], os.O_WRONLY | os.O_APPEND), set(), _files_of_aiosmtpd()

    def on_call(frame: FrameType, *_: object) -> Any:
        if (file := frame.f_code.co_filename) not in files:
            return None
        last = frame.f_lineno

        def on_event(frame: FrameType, event: str, _: object) -> Any:
            nonlocal last
            is_return = event == "return" and "RETURN" in dis.opname[frame.f_code.co_code[frame.f_lasti]]
            if event == "line" or is_return:
                arc = file, last, -frame.f_code.co_firstlineno if is_return else frame.f_lineno
                last = frame.f_lineno
                if arc not in seen:
                    seen.add(arc)
                    os.write(log, f"{json.dumps(arc)}\n".encode())
            return on_event

        return on_event

    sys.settrace(on_call)


def _files_of_aiosmtpd() -> set[str]:
    from aiosmtpd import handlers, proxy_protocol, smtp

    return {str(module.__file__) for module in (handlers, proxy_protocol, smtp)}


class Said(NamedTuple):
    findings: list[str]
    cases: int
    cpu_s: float
    shrink_s: float = 0.0
    """The CPU seconds for shrinking a model's example. They are not part of `cpu_s`."""


def fuzz(server: str, messages: Iterable[str], first_path: Path, *flags: str, **environment: str) -> Said:
    """`first_path`: where modules are looked up first."""
    with tempfile.TemporaryDirectory() as output:
        command = [
            sys.executable,
            "-P",
            "-m",
            "juneau.cli.main",
            "fuzz",
            f"{__file__}:serve_{server}",
            *flags,
        ]
        command += [f"--output={output}", *(f"--send={message}" for message in messages)]
        environment["PYTHONPATH"] = os.pathsep.join(map(str, (first_path, ROOT)))
        said = subprocess.run(command, env=os.environ | environment, stdout=subprocess.PIPE, text=True).stdout
    print(said, file=sys.stderr)
    if not (end := re.search(r"in ([\d,]+) cases? and ([\d.]+) s of CPU time", said)):
        sys.exit(f"juneau fuzz has failed on serve_{server}")
    return Said(re.findall(r"^\d+\. (.*)", said, re.MULTILINE), int(end[1].replace(",", "")), float(end[2]))


def run_model(machine_name: str, first_path: Path, examples: int = MODEL_EXAMPLES) -> Said:
    """`first_path`: where modules are looked up first."""
    command = [sys.executable, "-P", "-m", "bench.run_model", machine_name, str(examples)]
    environment = os.environ | {"PYTHONPATH": os.pathsep.join(map(str, (first_path, ROOT)))}
    said = Said(**json.loads(subprocess.check_output(command, env=environment)))
    print(*said.findings, sep="\n", file=sys.stderr)
    return said


def try_release(bug: Bug | ModelBug, version: str, libraries: Path) -> tuple[bool, Said]:
    """Return whether the bug is found."""
    site = libraries / f"{bug.package}-{version}"
    if not site.exists():
        install = [sys.executable, "-m", "pip", "install", "-q", "--target", str(site)]
        subprocess.run([*install, f"{bug.package}=={version}"], check=True)
    said = fuzz(bug.server, bug.messages, site) if isinstance(bug, Bug) else run_model(bug.machine, site)
    return any(re.search(bug.finding, finding) for finding in said.findings), said


def find_bugs(names: Iterable[str], libraries: Path) -> bool:
    print("| bug | release | found | other findings | CPU time | shrinking |\n|---|---|---|---|---|---|")
    is_right = True
    for name in names:
        bug = BUGS[name] if name in BUGS else MODEL_BUGS[name]
        for version in (bug.broken, bug.fixed):
            is_found, said = try_release(bug, version, libraries)
            cells = (
                name,
                f"{bug.package} {version}",
                "yes" if is_found else "no",
                len(said.findings) - is_found,
            )
            shrinking = f"{said.shrink_s:.1f} s" if said.shrink_s else ""
            print(f"| {' | '.join(map(str, cells))} | {said.cpu_s:.1f} s | {shrinking} |", flush=True)
            is_right &= is_found == (version == bug.broken) and said.cpu_s <= LIMIT_S
            if isinstance(bug, ModelBug) and version == bug.fixed:
                is_right &= not said.findings
            elif isinstance(bug, ModelBug):
                is_right &= said.cpu_s + said.shrink_s <= MODEL_S
    return is_right


def find_planted_bugs(names: Iterable[str]) -> bool:
    print("| program | fails | CPU time | shrinking |\n|---|---|---|---|")
    is_right = True
    for name in names:
        planted = PLANTED[name]
        said = run_model(f"fuzz_upstream:{planted.machine}", ROOT, PLANTED_EXAMPLES)
        fails = "yes" if said.findings else "no"
        shrinking = f"{said.shrink_s:.1f} s" if said.shrink_s else ""
        print(f"| {name} | {fails} | {said.cpu_s:.1f} s | {shrinking} |", flush=True)

        if planted.finding is None:
            is_right &= not said.findings
        else:
            is_found = any(re.search(planted.finding, finding) for finding in said.findings)
            is_right &= is_found and said.cpu_s <= PLANTED_S
    return is_right


def branches_taken(arcs: Iterable[str]) -> float:
    """Return their share in the modules that the server imports, in percent."""
    import coverage

    files = _files_of_aiosmtpd()
    measured = coverage.Coverage(data_file=None, branch=True, config_file=False)
    for file, source, target in map(json.loads, set(arcs)):
        measured.get_data().add_arcs({file: [(source, target)]})
    branches = [each for file in files for each in measured.branch_stats(file).values()]
    return 100 * sum(taken for _, taken in branches) / sum(exits for exits, _ in branches)


def measure_depth(checkouts: Iterable[Path]) -> None:
    """Tracing makes a case two to three times as slow, so the traced run gets twice the budget."""
    print("| checkout | cases a second | branches of aiosmtpd |\n|---|---|---|")
    for checkout in checkouts:
        said = fuzz("smtp", _MAIL, checkout)
        with tempfile.NamedTemporaryFile("r") as arcs:
            fuzz(
                "smtp",
                _MAIL,
                checkout,
                f"--setup={__file__}:trace_aiosmtpd",
                "--budget=60s",
                **{_ARCS: arcs.name},
            )
            print(
                f"| {checkout.name} | {said.cases / said.cpu_s:.0f} | {branches_taken(arcs):.1f} % |",
                flush=True,
            )


def main(arguments: list[str] | None = None) -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--libraries", type=Path, default=Path("build/fuzz"), help="where to install them")
    every_name = [*BUGS, *MODEL_BUGS, *PLANTED]
    parser.add_argument("--bug", choices=every_name, action="append", help="default: all")
    parser.add_argument("--depth", type=Path, nargs="*", metavar="CHECKOUT", help="other versions to compare")
    args = parser.parse_args(arguments)
    print(machine.line(machine.describe()))
    if args.depth is None:
        names = args.bug or every_name
        public = [name for name in names if name not in PLANTED]
        planted = [name for name in names if name in PLANTED]
        is_right = True
        if public:
            is_right &= find_bugs(public, args.libraries.resolve())
        if planted:
            is_right &= find_planted_bugs(planted)
        return 0 if is_right else 1
    measure_depth([*(path.resolve() for path in args.depth), ROOT])
    return 0


if __name__ == "__main__":
    sys.exit(main())
