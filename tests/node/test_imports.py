"""The node daemon runs as root, and loads none of the code that hosts services."""

import subprocess
import sys

import pytest

IMPORT_THE_DAEMON = """
import importlib, pkgutil, sys
import juneau.cli.main, juneau.cli.node, juneau.node
for module in pkgutil.walk_packages(juneau.node.__path__, "juneau.node."):
    importlib.import_module(module.name)
print(*sys.modules)
"""


@pytest.mark.slow
def test_a_process_that_imports_the_daemon_has_no_module_of_the_worker():
    done = subprocess.run([sys.executable, "-c", IMPORT_THE_DAEMON], capture_output=True, text=True)
    modules = done.stdout.split()
    assert "juneau.node.daemon" in modules, done.stderr
    assert [name for name in modules if name.split(".")[:2] == ["juneau", "worker"]] == []
