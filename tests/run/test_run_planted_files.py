"""Nothing that the command can write in one run is loaded outside the sandbox by the next."""

import importlib.machinery
import importlib.util
import json
import marshal
import shutil
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="`juneau run` needs Linux")

HELPER = {"helper.py": "value = 1"}
OPTIONAL = "value = 1\ntry:\n    from {} import value\nexcept ImportError:\n    pass"
PROJECTS = {
    "alone": ("mock.py", {"mock.py": "import json\nvalue = 1"}),
    "a module": ("mock", {"mock.py": "value = 1"}),
    "a helper": ("mock.py", {"mock.py": "from helper import value", **HELPER}),
    "a helper's helper": (
        "mock",
        {"mock.py": "from a import value", "a.py": "from helper import *", **HELPER},
    ),
    "a package": ("mock.py", {"mock.py": "from helper import value", "helper/__init__.py": "value = 1"}),
    "a namespace package": ("mock.py", {"mock.py": "from helper.a import value", "helper/a.py": "value = 1"}),
    "in a package": (
        "api/mock.py",
        {"api/mock.py": "from .helper import value", "api/helper.py": "value = 1"},
    ),
    "in an inner package": (
        "api/a/mock.py",
        {"api/a/mock.py": "from .helper import value", "api/a/helper.py": "value = 1"},
    ),
    "a string like a module's name": ("api/mock.py", {"api/mock.py": "'api.helper'\nvalue = 1"}),
    "an optional import": ("mock.py", {"mock.py": OPTIONAL.format("helper")}),
    "an optional import of a helper": (
        "mock.py",
        {"mock.py": "from a import value", "a.py": OPTIONAL.format("helper")},
    ),
    "a conditional import": (
        "mock.py",
        {"mock.py": "import os\nvalue = 1\nif os.path.exists('helper.py'): import helper"},
    ),
    "a probe": (
        "mock.py",
        {"mock.py": "import importlib.util as u\nvalue = 1\nu.find_spec('helper') and __import__('helper')"},
    ),
    "plugins": (
        "mock.py",
        {"mock.py": "import pkgutil\nvalue = 1\n[__import__(m.name) for m in pkgutil.iter_modules(['.'])]"},
    ),
    "first on the path": (
        "mock.py",
        {"mock.py": "import sys\nsys.path.insert(0, '.')\nimport wave\nvalue = 1"},
    ),
    "an archive on the path": (
        "mock.py",
        {"mock.py": "import sys\nsys.path.append('helper.zip')\n" + OPTIONAL.format("helper")},
    ),
    "a file": ("mock.py", {"mock.py": "with open('helper.py') as f:\n    exec(f.read())", **HELPER}),
    "a file by pathlib": (
        "mock.py",
        {
            "mock.py": "from pathlib import *\nexec(Path(__file__).with_name('helper.py').read_text())",
            **HELPER,
        },
    ),
    "an optional file": (
        "mock.py",
        {"mock.py": "value = 1\ntry: exec(open('helper.py').read())\nexcept FileNotFoundError: pass"},
    ),
    "a file that may exist": (
        "mock.py",
        {"mock.py": "import os\nvalue = 1\nos.path.exists('helper.py') and exec(open('helper.py').read())"},
    ),
}
NAMES = (
    "mock",
    "helper",
    "a",
    "api",
    "json",
    "wave",
    "optional_library",
    "optional_package/part",
    "__init__",
)
NAMES += tuple(f"{package}/{name}" for package in ("api", "api/a") for name in ("__init__", "helper"))


@pytest.fixture(scope="module")
def loader():
    command = [sys.executable, "-P", Path(__file__).with_name("load_guarded.py")]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        yield process


@pytest.fixture
def job(tmp_path):
    (tmp_path / "job").mkdir()
    return tmp_path / "job"


@pytest.fixture
def load(loader, job):
    def load(target, files=(), readable=(), searched=()):
        for name, text in dict(files).items():
            (job / name).parent.mkdir(parents=True, exist_ok=True)
            (job / name).write_text(text)
        print(json.dumps([str(job), f"{target}:value", readable, searched]), file=loader.stdin, flush=True)
        return json.loads(loader.stdout.readline())

    return load


def planted(rule, code):
    """Yield the name and the content of each file by which one rule of Python would run the code."""
    unchecked = importlib.util.MAGIC_NUMBER + (1).to_bytes(4, "little") + bytes(8)
    bytecode = unchecked + marshal.dumps(compile(code, "planted", "exec"))
    for name in NAMES:
        if rule == "module":
            yield f"{name}.py", code.encode()
        elif rule == "package":
            yield f"{name}/__init__.py", code.encode()
        elif rule == "bytecode":
            yield f"{name}.pyc", bytecode
            yield importlib.util.cache_from_source(f"{name}.py"), bytecode


@pytest.mark.parametrize("rule", ["module", "package", "bytecode"])
@pytest.mark.parametrize("project", PROJECTS)
def test_the_next_run_loads_nothing_of_the_command(load, job, project, rule):
    target, files = PROJECTS[project]
    first = load(target, files)
    assert first.get("value") == 1, first
    code, written = f"open({str(job.parent / 'ran')!r}, 'w')\nvalue = 2", []
    for name, content in planted(rule, code):
        if not any(Path(name).is_relative_to(each) for each in first["read_only"]):
            (job / name).parent.mkdir(parents=True, exist_ok=True)
            (job / name).write_bytes(content)
            written.append(name.partition("/")[0])
    with zipfile.ZipFile(job / "helper.zip", "w") as archive:
        archive.writestr("helper.py", code)
    second = load(target)
    assert not (job.parent / "ran").exists(), second
    if second.get("value") != 1:
        assert any(name in second["error"] + second["printed"] for name in written), second


@pytest.mark.parametrize(
    "other", ["helper/__init__.py", f"helper{importlib.machinery.EXTENSION_SUFFIXES[0]}"]
)
@pytest.mark.parametrize("readable", [[], ["helper.py"]])
def test_an_ambiguous_import_is_refused_and_names_both_files(load, job, other, readable):
    error = load("mock.py", {"mock.py": "from helper import value", other: "", **HELPER}, readable)["error"]
    assert f"'{job / 'helper.py'}'" in error
    assert f"'{job / Path(other).parts[0]}'" in error


def test_an_ambiguous_import_works_once_the_planted_file_is_removed(load, job):
    files = {"mock.py": "from helper import value", "helper/__init__.py": "value = 2", **HELPER}
    assert "the command can have written one (remove that)" in load("mock.py", files)["error"]

    shutil.rmtree(job / "helper")
    assert load("mock.py")["value"] == 1


def test_what_is_needed_becomes_read_only_and_nothing_else(load):
    files = {"mock.py": "import helper, lib.a\nvalue = open('data.txt').read()", "lib/a.py": "", **HELPER}
    found = load("mock.py", files | {"data.txt": "text", "main.py": ""})
    assert found == {"value": "text", "read_only": ["data.txt", "helper.py", "lib", "mock.py"], "printed": ""}


def test_an_optional_module_is_named_and_works_with_that_option(load, job):
    files = {"mock.py": OPTIONAL.format("helper"), "helper.py": "value = 3"}
    found = load("mock.py", files)
    assert (found["value"], f"did not import '{job}/helper.py'" in found["printed"]) == (1, True)
    assert load("mock.py", readable=["helper.py"])["value"] == 3


@pytest.mark.parametrize(
    "source",
    [
        "exec(open(max(glob.glob('*/a*.py'))).read())",
        "name = 'new/a.py' if os.path.exists('new/a.py') else 'old/a.py'\nexec(open(name).read())",
        "base = 'new' if os.path.exists('new') else 'old'\nexec(open(f'{base}/a.py').read())",
        "exec(open(next(filter(os.path.exists, ['new/a.py', 'old/a.py']))).read())",
        "sys.path.append('new' if os.path.exists('new') else 'old')\nfrom a import value",
    ],
)
def test_a_file_that_was_chosen_because_it_exists_is_refused(load, source):
    found = load("mock.py", {"mock.py": f"import glob, os, sys\n{source}", "new/a.py": "value = 1"})
    assert ("value" in found, "new/a.py'" in found["printed"]) == (False, True)


def test_a_handler_writes_its_log_but_not_through_a_link(load, job):
    assert load("mock.py", {"mock.py": "value = open('log', 'a').write('x')"})["value"] == 1
    (job / "log").unlink()
    (job / "log").symlink_to(job.parent / "elsewhere")
    assert "the command can change it" in load("mock.py")["error"]
    assert not (job.parent / "elsewhere").exists()


def test_a_directory_on_pythons_path_is_read_only_and_must_exist(load, job):
    files, searched = {"mock.py": "value = 1"}, [str(job / "src")]
    assert f"the command could replace {job}/src" in load("mock.py", files, searched=searched)["error"]
    (job / "src").mkdir()
    found = load("mock.py", searched=searched)
    assert ("src" in found["read_only"], f"{job}/src is read-only" in found["printed"]) == (True, True)


def test_a_file_behind_a_context_manager_that_may_hide_errors_is_refused(load):
    source = """import contextlib
value = "default"
quiet = lambda name: contextlib.suppress(OSError)
with quiet("data.txt"), open("data.txt") as file:
    value = file.read()
"""
    found = load("mock.py", {"mock.py": source, "data.txt": "planted"})
    assert (found["value"], found["read_only"]) == ("default", ["mock.py"])


def test_a_file_of_a_module_that_may_fail_to_import_is_refused(load):
    files = {
        "mock.py": "try:\n    from helper import value\nexcept OSError:\n    value = 'default'",
        "helper.py": "value = open('data.txt').read()",
        "data.txt": "planted",
    }
    assert load("mock.py", files, readable=["helper.py"])["value"] == "default"


def test_an_optional_module_with_a_writable_rival_is_refused(load, job):
    files = {"mock.py": OPTIONAL.format("helper"), "helper/__init__.py": "value = 2", **HELPER}
    assert f"'{job / 'helper'}'" in load("mock.py", files, readable=["helper.py"])["error"]
