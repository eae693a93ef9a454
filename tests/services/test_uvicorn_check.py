"""juneau notices a uvicorn that its patches do not fit, says so, and still serves."""

import ast
import os
import pkgutil
import re
import shutil
import subprocess
import sys
from importlib import import_module
from pathlib import Path

import pytest
import uvicorn

from juneau.worker.servers import uvicorn_internals
from juneau.worker.servers.uvicorn_internals.check import PROTECTIONS
from juneau.worker.servers.uvicorn_internals.protections import H11_PROTOCOL, Protection
from tests.docs.doc_blocks import ROOT
from tests.lab.labcli import LabCli, pod

PACKAGE = Path(uvicorn_internals.__file__).parent


@pytest.mark.parametrize("protection", PROTECTIONS, ids=lambda each: each.what)
def test_the_installed_uvicorn_has_each_private_name(protection):
    assert protection.lacking == [], f"adapt {PACKAGE.name} to uvicorn {uvicorn.__version__}"


@pytest.mark.parametrize(
    ("names", "lacking"),
    [
        ({H11_PROTOCOL: "flow old|cycle shutdown()"}, []),
        (
            {H11_PROTOCOL: "flow gone gone() flow()"},
            ["H11Protocol.gone", "H11Protocol.gone()", "H11Protocol.flow()"],
        ),
        ({"uvicorn.server:Gone": "flow"}, ["uvicorn.server.Gone"]),
        ({"uvicorn.gone:Server": "flow"}, ["uvicorn.gone.Server"]),
    ],
)
def test_a_missing_attribute_method_class_or_module_is_named(names, lacking):
    assert Protection("a test", names).lacking == lacking


def test_the_check_and_the_checklist_cover_each_module():
    names = {each.name for each in pkgutil.iter_modules([str(PACKAGE)])} - {"check", "protections"}
    assert set(re.findall(r"^    (\w+)  ", uvicorn_internals.__doc__, re.MULTILINE)) == names

    for name in names:
        members = vars(import_module(f"{uvicorn_internals.__name__}.{name}")).values()
        declared = {each for each in members if isinstance(each, Protection)}
        assert declared, name
        assert declared <= set(PROTECTIONS), name


def test_no_other_module_imports_uvicorn_or_names_one_of_its_modules():
    def names_in(node):
        match node:
            case ast.Import(names=aliases):
                return [each.name for each in aliases if each.name.partition(".")[0] == "uvicorn"]
            case ast.ImportFrom(module=str(module)) if module.partition(".")[0] == "uvicorn":
                return [module]
            case ast.Constant(value=str(text)):
                return re.findall(r"^uvicorn\.(?:config|lifespan|logging|protocols|server)\b", text)
        return []

    sources = {path: path.read_text() for path in (ROOT / "juneau").rglob("*.py")}
    users = [
        path
        for path, text in sources.items()
        if "uvicorn" in text and any(map(names_in, ast.walk(ast.parse(text))))
    ]
    assert {path.parent.name for path in users} == {PACKAGE.name}


# With a changed copy of uvicorn

SERVICE = """
from juneau.services import VpcService

async def app(scope, receive, send):
    if scope["type"] == "http":
        await send({"type": "http.response.start", "status": 200})
        await send({"type": "http.response.body", "body": b"served"})

def wsgi(environ, start_response):
    start_response("200 OK", [])
    return [b"served"]

class Shop(VpcService, app=app):
    offset = 3

class WsgiShop(VpcService, app=wsgi):
    offset = 3

class Unused(Shop):
    def applies_to(self, subnet, vpc):
        return False

def own_server():
    import uvicorn
    uvicorn.run(app, http="httptools", log_config=None)
"""
IN_THE_KIT = """
import asyncio, logging, sys
from juneau.services import load_service
from juneau.testing.services import ServiceNetwork

async def get(name):
    reader, writer = await asyncio.open_connection(name, 8000)
    writer.write(b"GET / HTTP/1.0\\r\\n\\r\\n")
    print(await reader.read())
    writer.close()

logging.basicConfig(format="%(levelname)s %(message)s")
service = load_service(f"shop:{sys.argv[1]}")
with ServiceNetwork(service) as net:
    for vpc in "blue", "green":
        net.run(get(service.name), on=net.pod(vpc))
"""
PIPELINING = "the limit on the memory that a client's pipelined requests take"
BOTH_LIMITS = "the limits on the size of a request's header, and on pipelined requests"


def copy_uvicorn(folder, old, new):
    """Make a uvicorn 99.0 that works, but in which the word `old` is `new`. Return the folder for imports."""
    copy = folder / "libraries/uvicorn"
    shutil.copytree(Path(uvicorn.__file__).parent, copy, ignore=shutil.ignore_patterns("__pycache__"))
    for path in list(copy.rglob("*.py")):
        path.write_text(re.sub(rf"\b{old}\b", new, path.read_text()))
        if path.stem == old:
            path.rename(path.with_stem(new))
    with (copy / "__init__.py").open("a") as package:
        package.write('\n__version__ = "99.0"\n')
    return str(copy.parent)


def errors_while_serving(folder, target, libraries):
    (folder / "shop.py").write_text(SERVICE)
    env = os.environ | {"PYTHONPATH": os.pathsep.join([libraries, str(folder), str(ROOT)])}
    command = [sys.executable, "-c", IN_THE_KIT, target]
    done = subprocess.run(command, env=env, capture_output=True, text=True, timeout=120, check=False)

    assert (done.returncode, done.stdout.count("served")) == (0, 2), done.stderr
    return [line for line in done.stderr.splitlines() if line.startswith("ERROR")]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("old", "target", "cause", "missing"),
    [
        ("pipeline", "Shop", "HttpToolsProtocol.pipeline", f"{PIPELINING}, with httptools"),
        ("httptools_impl", "Shop", "httptools_impl.HttpToolsProtocol", "the size of a request's header"),
        ("http_protocol_class", "own_server", "Config.http_protocol_class", BOTH_LIMITS),
        ("cycle", "WsgiShop", "H11Protocol.cycle", "an early response"),
        ("LifespanOn", "app", "uvicorn.lifespan.on.LifespanOn", "shut down only after the last VPC"),
    ],
)
def test_a_renamed_part_is_reported_once_and_requests_are_served(old, target, cause, missing, tmp_path):
    errors = errors_while_serving(tmp_path, target, copy_uvicorn(tmp_path, old, f"{old}_2"))

    assert all(line.startswith("ERROR patch uvicorn 99.0: ") for line in errors), errors
    assert any(cause in line and missing in line for line in errors), errors
    assert len(set(errors)) == len(errors)


@pytest.mark.slow
def test_a_new_version_that_fits_gets_no_error(tmp_path):
    libraries = copy_uvicorn(tmp_path, "STATUS_LINE", "STATUS_LINE_2")
    assert errors_while_serving(tmp_path, "Shop", libraries) == []


@pytest.mark.slow
def test_a_server_with_a_new_parser_of_uvicorn_is_reported(tmp_path):
    libraries = copy_uvicorn(tmp_path, "httptools_impl:HttpToolsProtocol", "new_impl:HttpToolsProtocol")
    parsers = Path(libraries, "uvicorn/protocols/http")
    shutil.copy(parsers / "httptools_impl.py", parsers / "new_impl.py")

    [error] = errors_while_serving(tmp_path, "own_server", libraries)
    assert f"which juneau cannot patch, so this protection is missing: {BOTH_LIMITS}" in error


@pytest.mark.slow
@pytest.mark.root
def test_a_worker_reports_it_at_its_start_before_any_vpc_runs_the_application(tmp_path):
    lab = LabCli(tmp_path)
    lab.env["PYTHONPATH"] = copy_uvicorn(tmp_path, "pipeline", "pipeline_2")
    (tmp_path / "code").mkdir()
    source = lab.write(SERVICE, "code/shop.py")
    try:
        status = lab.up(pod("client", "default"), f"--service={source}:Unused")
        log = lab.log()
    finally:
        lab.run("lab", "down")

    assert [(bool(worker["pid"]), worker["problem"]) for worker in status["workers"]] == [(True, "")]
    [line] = [line for line in log.splitlines() if "patch uvicorn" in line]
    assert " ERROR [" in line
    assert "patch uvicorn 99.0: it lacks HttpToolsProtocol.pipeline, so this protection is missing" in line
