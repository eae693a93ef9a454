"""Run the tests of other libraries, from their source packages, on the simulated network.

    python -m tests.foreign.libraries [--why] [NAME…]

pip downloads each package once, into $JUNEAU_CACHE (default: ~/.cache/juneau).
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path

from tests.foreign.adapt import Tally
from tests.foreign.suites import SUITES, Suite

HERE = Path(__file__).parent
CACHE = Path(os.environ.get("JUNEAU_CACHE", Path.home() / ".cache" / "juneau")) / "foreign"
PATIENCE = 900
"""Real seconds after which a suite is stopped."""


def fetch(suite: Suite) -> Path:
    """Download the library once; return the directory of its source.

    The library and the packages that its tests need are installed in the directory `lib` beside it.
    """
    directory = CACHE / f"{suite.name}-{suite.version}"
    done = directory / ".complete"
    source = directory / f"{suite.name}-{suite.version}"
    if done.exists():
        return source
    directory.mkdir(parents=True, exist_ok=True)
    pip = [sys.executable, "-m", "pip", "--quiet", "--disable-pip-version-check"]
    wanted = f"{suite.name}=={suite.version}"
    subprocess.run(
        [*pip, "download", "--no-deps", "--no-binary", suite.name, "-d", directory, wanted], check=True
    )
    with tarfile.open(next(directory.glob("*.tar.gz"))) as archive:
        archive.extractall(directory)

    # pip would print an ERROR for conflicts with packages of .venv that this suite does not use.
    install = "install", "--no-warn-conflicts", "--target", directory / "lib"
    subprocess.run([*pip, *install, wanted, *suite.needs], check=True)
    done.touch()
    return source


def run(suite: Suite, extra: list[str]) -> Tally:
    source = fetch(suite)
    with tempfile.NamedTemporaryFile(suffix=".json") as result:
        environment = {
            **os.environ,
            "PYTHONPATH": os.pathsep.join((str(source.parent / "lib"), str(HERE.parent))),
            "JUNEAU_FOREIGN_SUITE": suite.name,
            "JUNEAU_FOREIGN_RESULT": result.name,
        }
        command = [
            sys.executable,
            "-m",
            "pytest",
            "-p",
            "foreign.pytest_adapter",
            "-p",
            "no:cacheprovider",
            "-q",
            "--no-header",
        ]
        options = ["-o", "addopts=", "-W", "ignore", "--tb=short", "--timeout=60"]
        done = subprocess.run(
            [*command, *options, *extra, suite.tests],
            cwd=source,
            env=environment,
            timeout=PATIENCE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            check=False,
        )
        text = Path(result.name).read_text()
    if not text:
        raise SystemExit(f"{suite.name}: pytest ended with {done.returncode}\n{done.stdout[-4000:]}")
    return Tally(**json.loads(text))


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("names", nargs="*", default=list(SUITES), metavar="NAME")
    parser.add_argument("-k", dest="only", metavar="EXPRESSION")
    parser.add_argument("--why", action="store_true", help="show failures in full, and each exclusion")
    args = parser.parse_args()
    failed = False
    for name in args.names:
        suite = SUITES[name]
        tally = run(suite, ["-k", args.only] if args.only else [])
        failed = failed or bool(tally.failed)
        print(tally.line(f"{name} {suite.version}"), flush=True)
        print(tally.details(why=args.why), end="")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
