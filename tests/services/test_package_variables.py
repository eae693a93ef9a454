"""A lab's process loads each package with its own variables."""

import json
import os
import sys

import pytest

from juneau.base import package_env
from juneau.services import LoadError
from juneau.services.packages import packages, version_of
from juneau.worker.load import load_package, load_services
from tests.stand_ins.installed_package import install

SERVICE = """
import os
from juneau.services import VirtualService

class Service(VirtualService):
    name, tcp_ports, handle_tcp = __name__, (80,), print
    colour = os.environ.get("COLOUR")
"""
NAMES = "alpha", "beta"


@pytest.fixture(autouse=True)
def installed(tmp_path, monkeypatch):
    for name in NAMES:
        install(tmp_path, name, SERVICE, **{name: "Service"})
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setenv(package_env.VARIABLE, json.dumps({"Alpha": {"COLOUR": "blue"}}))
    yield
    for name in NAMES:
        sys.modules.pop(name, None)


def test_one_process_loads_each_with_its_own_variables():
    found = {each.name: each.colour for each in load_services() if each.name in NAMES}
    assert found == {"alpha": "blue", "beta": None}
    assert "COLOUR" not in os.environ


def test_a_package_is_found_without_an_import_and_loaded_with_its_variables():
    [alpha] = (each for each in packages() if each.name == "alpha")
    assert (version_of(alpha), "alpha" in sys.modules) == ("1.0", False)
    assert [each.colour for each in load_package(alpha)] == ["blue"]


@pytest.mark.parametrize("text", ["{", "[]", '{"a": 1}', '{"a": {"B": 1}}', '{"a": {"LD_PRELOAD": "x"}}'])
def test_invalid_variables_are_refused(monkeypatch, text):
    monkeypatch.setenv(package_env.VARIABLE, text)
    with pytest.raises(LoadError, match=r"JUNEAU_SERVICE_ENV|LD_PRELOAD"):
        load_services()
