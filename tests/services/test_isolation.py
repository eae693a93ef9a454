"""Packages that ship different versions of a library, as a lab and as a worker load them."""

import json
import os
import subprocess
import sys
from importlib import metadata
from pathlib import Path

import pytest

from juneau.base import inherited_sites, package_env
from juneau.node.workers.worker_state import version_of
from juneau.services import LoadError, isolation
from juneau.services.packages import packages
from juneau.worker.load import ServiceReference, load_package, load_services, own_services

SERVICE = """
import os
from client.version import TEXT
from vendor.cloud import storage
assert storage.TEXT == TEXT, "from a namespace package"
from juneau.services import VirtualService

class Service(VirtualService):
    name, tcp_ports, handle_tcp = "{name}", (80,), print
    has = TEXT, os.environ.get("COLOUR")
"""


def install(site, name, version, files, entry_point=""):
    files[f"{name}-{version}.dist-info/METADATA"] = f"Name: {name}\nVersion: {version}\n"
    files[f"{name}-{version}.dist-info/entry_points.txt"] = entry_point
    for path, text in files.items():
        (site / path).parent.mkdir(parents=True, exist_ok=True)
        (site / path).write_text(text)


def install_client(site, version):
    files = dict.fromkeys(("client/version.py", "vendor/cloud/storage.py"), f"TEXT = '{version}'")
    install(site, "client", version, {"client/__init__.py": "", **files})


@pytest.fixture
def sites(tmp_path, monkeypatch):
    """Even the modules of the services have the same name."""
    for name, version in (("alpha", "4.6"), ("beta", "8.2"), ("gamma", None)):
        point = f"[juneau.services]\n{name} = its_service:Service\n"
        install(tmp_path / name, name, "1.0", {"its_service.py": SERVICE.format(name=name)}, point)
        if version:
            install_client(tmp_path / name, version)
    install_client(tmp_path / "all", "1.1")
    monkeypatch.setattr(isolation, "SITES", tmp_path)
    monkeypatch.setattr(sys, "path", sys.path.copy())
    monkeypatch.setenv(package_env.VARIABLE, json.dumps({"Alpha": {"COLOUR": "blue"}}))
    yield tmp_path
    os.environ.pop(inherited_sites.VARIABLE, None)
    for name in ("its_service", "client", "client.version", "vendor", "vendor.cloud", "vendor.cloud.storage"):
        sys.modules.pop(name, None)


def package(name):
    return next(each for each in packages() if each.name == name)


def test_one_process_loads_each_with_its_own_library_and_variables(sites):
    path = sys.path.copy()
    expected = {"alpha": ("4.6", "blue"), "beta": ("8.2", None), "gamma": ("1.1", None)}
    for _ in range(2):
        assert {each.name: each.has for each in load_services() if each.name in expected} == expected
    assert load_package(package("beta"))[0].has == expected["beta"]
    assert sys.path[: len(path)] == path
    assert not {"COLOUR", inherited_sites.VARIABLE} & os.environ.keys()


def path_of_a_child(sites):
    """Return the sites on the path of a new Python that has run the .pth file of juneau's image."""
    text = (Path(__file__).parents[2] / "deploy/image/services.pth").read_text()
    code = text.replace("/opt/juneau/services", str(sites)) + "print(*sys.path, sep=':', end='')"
    path = subprocess.check_output([sys.executable, "-c", code], text=True).split(":")
    return [Path(each).name for each in path if Path(each).parent == sites]


def test_a_daemon_finds_packages_without_putting_them_on_its_path(sites):
    path = sys.path.copy()

    own_services()
    assert version_of(package("beta")) == "1.0"
    assert package("beta").references[0].source == sites / "beta/its_service.py"

    assert sys.path == path
    assert path_of_a_child(sites) == []


@pytest.mark.parametrize("site", ["all", "beta"])
def test_a_module_of_a_site_can_be_named(sites, site):
    (sites / site / "named.py").write_text(SERVICE.format(name="named"))

    [found] = packages([ServiceReference("named:Service")], installed=False)

    assert found.references[0].directory == sites / site
    assert load_package(found)[0].name == "named"
    del sys.modules["named"]


def test_a_worker_keeps_its_own_site_and_those_without_services(sites):
    isolation.keep_only(package("beta").sites)
    assert [each for each in sys.path if each.startswith(str(sites))] == [f"{sites}/beta", f"{sites}/all"]
    assert package("beta").references[0].directory == sites / "beta"
    assert path_of_a_child(sites) == ["beta", "all"]


@pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")
def test_the_child_of_a_describer_finds_the_sites_without_variables():
    show = "from juneau.base.inherited_sites import find; print(find(), flush=True)"
    code = f"{show}; import subprocess, sys; subprocess.run([sys.executable, '-c', {show!r}], env={{}})"
    command = [sys.executable, "-c", code, f"{inherited_sites.ARGUMENT}/own:/shared"]

    printed = subprocess.check_output(command, text=True, start_new_session=True)

    assert printed.splitlines() == ["[]", "['/own', '/shared']"]  # the describer is not confined at its start


def test_a_library_that_juneau_has_in_another_version_is_named(sites):
    ours = metadata.version("pydantic")
    install(sites / "alpha", "pydantic", "1.10", {})
    install(sites / "beta", "pydantic", ours, {})
    conflict = f"juneau's pydantic {ours} replaces the package's 1.10"
    assert [version_of(package(name)) for name in ("alpha", "beta")] == [f"1.0 ({conflict})", "1.0"]
    (sites / "alpha/its_service.py").write_text("from pydantic import only_in_version_1")
    with pytest.raises(LoadError, match=f"only_in_version_1.*; {conflict}"):
        load_services()


@pytest.mark.parametrize("text", ["{", "[]", '{"a": 1}', '{"a": {"B": 1}}', '{"a": {"LD_PRELOAD": "x"}}'])
def test_invalid_variables_are_refused(monkeypatch, text):
    monkeypatch.setenv(package_env.VARIABLE, text)
    with pytest.raises(LoadError, match=r"JUNEAU_SERVICE_ENV|LD_PRELOAD"):
        load_services()
