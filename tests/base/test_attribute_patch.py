"""Our patch and another library's patch of one attribute may start and end in any order."""

import functools
import types
from unittest import mock

import pytest

from juneau.base.attribute_patch import AttributePatch


def adding(label):
    return lambda real: functools.wraps(real)(lambda: [label, *real()])


@pytest.mark.parametrize(
    ("steps", "called"),
    [
        ("start apply", ["ours", "theirs"]),
        ("start apply undo", ["theirs"]),
        ("start apply stop undo", []),
        ("start apply stop apply", ["ours"]),
        ("apply apply undo", []),
        ("apply start apply", ["theirs", "ours"]),
        ("apply start undo", ["theirs", "ours"]),
        ("apply start undo stop apply undo", []),
    ],
)
def test_neither_patch_is_lost_or_doubled(steps, called):
    module = types.SimpleNamespace(function=list)
    ours = AttributePatch(module, "function", adding("ours"))
    theirs = mock.patch.object(module, "function", new_callable=lambda: adding("theirs")(module.function))
    calls = {"apply": ours.apply, "undo": ours.undo, "start": theirs.__enter__}
    calls["stop"] = lambda: theirs.__exit__(None, None, None)

    for step in steps.split():
        calls[step]()
    assert module.function() == called


def test_an_inherited_attribute_is_inherited_again():
    class Child(dict):
        pass

    patch = AttributePatch(Child, "get", lambda real: lambda self, key: real(self, key, "default"))
    patch.apply()
    assert Child().get(1) == "default"

    patch.undo()
    assert "get" not in vars(Child)
