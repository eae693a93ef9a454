"""Loads handlers as `juneau run` does, without a sandbox. For each line of JSON it forks, and prints one."""

import io
import json
import os
import sys
from pathlib import Path

from juneau.run import RunError
from juneau.run.gateway import handler_files
from juneau.run.sandbox.paths import Access, Paths
from juneau.run.sandbox.write_guard import WriteGuard
from juneau.services.references import LoadError, resolve


def load(cwd, target, readable, searched):
    os.chdir(cwd)
    sys.path += searched
    sys.stderr, sys.dont_write_bytecode = io.StringIO(), False
    paths = Paths({Path(cwd): Access.WRITE} | {Path(cwd, each): Access.READ for each in readable})
    try:
        guard = WriteGuard(paths, None)
        handler_files.guard_imports(guard, [target])
        value = resolve(target)
        guard.seal()
        for optional in ("optional_library", "optional_package.part"):  # as uvicorn tries uvloop
            try:
                __import__(optional)
            except ImportError:
                continue
    except (LoadError, RunError) as error:
        return {"error": str(error), "printed": sys.stderr.getvalue()}
    read_only = [os.path.relpath(path) for path, access in paths.items() if access is Access.READ]
    return {"value": value, "read_only": sorted(read_only), "printed": sys.stderr.getvalue()}


for line in sys.stdin:
    if not os.fork():
        try:
            print(json.dumps(load(*json.loads(line))), flush=True)
        except BaseException as error:  # noqa: BLE001 - the test shows it
            print(json.dumps({"crash": repr(error)}), flush=True)
        os._exit(0)
    os.wait()
