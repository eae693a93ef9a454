"""A package's libraries log no more than under uvicorn, and its own loggers keep INFO."""

import os
import subprocess
import sys

import pytest

LOGGERS = "shop shop.db helper audit juneau.services uvicorn.access aiohttp.access aiohttp.client httpx HTTPX"
OWN = "shop shop.db helper audit juneau.services uvicorn.access aiohttp.access"
SHOP = """
import logging, sys, types
import helper
from juneau.services import VpcService

for name in "aiohttp", "httpx", "uvicorn":
    sys.modules[name] = types.ModuleType(name)
    sys.modules[name].__file__ = f"/libraries/{{name}}/__init__.py"
{configure}
for name in {loggers!r}.split():
    logging.getLogger(name).info("")
logging.getLogger("httpx.warned").warning("")

class Shop(VpcService):
    tcp_ports = (80,)
    handle_tcp = print
"""
WORKER = """
import sys
from juneau.base import log_levels
from juneau.worker import load
from juneau.worker.servers import own_log

log_levels.configure("%(name)s")
own_log.separate("juneau")
named = [load.ServiceReference(each) for each in sys.argv[1:]]
[package] = [each for each in load.packages(named, installed=not named) if "shop" in each.name]
load.load_package(package, configures_log=True)
"""


@pytest.mark.parametrize(
    ("form", "configure", "variable", "expected"),
    [
        ("shop.py:Shop", "", "", OWN),
        ("shop:Shop", "", "debug", OWN),
        ("installed", "", "", OWN),
        ("shop.py:Shop", "", "httpx=info", f"{OWN} httpx"),
        ("shop.py:Shop", "logging.basicConfig(level='INFO')", "", LOGGERS),
    ],
)
def test_who_logs_at_info(form, configure, variable, expected, tmp_path):
    (tmp_path / "shop.py").write_text(SHOP.format(configure=configure, loggers=LOGGERS))
    (tmp_path / "helper.py").touch()
    env = os.environ | {"JUNEAU_LOG_LEVEL": variable}
    if form == "installed":
        (info := tmp_path / "shop-1.dist-info").mkdir()
        (info / "METADATA").write_text("Name: shop\nVersion: 1\n")
        (info / "entry_points.txt").write_text("[juneau.services]\nshop = shop:Shop\n")
        (info / "RECORD").write_text("shop.py,,\nhelper.py,,\n")
        env["PYTHONPATH"] = str(tmp_path)

    command = [sys.executable, "-P", "-c", WORKER, *([] if form == "installed" else [form])]
    directory = info if form == "installed" else tmp_path
    done = subprocess.run(command, cwd=directory, env=env, capture_output=True, text=True, timeout=200)
    assert done.stderr.split() == [*expected.split(), "httpx.warned"]
