"""The test kit and the services' runtime may both patch a library that is imported later."""

import importlib
import sys

from juneau.base.import_patches import ImportPatches


def test_two_sets_of_patches_for_one_module_both_apply(tmp_path, monkeypatch):
    def adding(letter):
        return ImportPatches({"patched_twice": lambda module: [(module, "text", lambda real: real + letter)]})

    (tmp_path / "patched_twice.py").write_text("text = ''")
    monkeypatch.syspath_prepend(tmp_path)
    with adding("a"), adding("b"):
        importlib.import_module("patched_twice")
        module = sys.modules.pop("patched_twice")
        assert module.text == "ab"
    assert module.text == ""
