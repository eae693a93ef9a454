"""The hints about a variable that names a company's own server."""

import os

import pytest

from juneau.run.keys import Keys, parse
from juneau.run.keys.base_urls import BaseUrls

GATEWAY = {"OPENAI_BASE_URL": "https://ada:secret@llm.corp.test:8443/v1"}


def base_urls(monkeypatch, callers, commands=(), key="OPENAI_API_KEY@other.test"):
    monkeypatch.setattr(os, "environ", callers)
    return BaseUrls(dict(commands), Keys([parse(key)]))


@pytest.mark.parametrize(
    ("variable", "value", "denied", "is_named"),
    [
        ("OPENAI_BASE_URL", "https://openai.corp.test", "api.openai.com", True),
        ("OPENAI_BASE_URL", "https://llm.corp.test", "pypi.org", False),
        ("ANTHROPIC_BASE_URL", "http://llm:4000", "api.anthropic.com", True),
        ("GH_HOST", "git.corp.test", "api.github.com", True),
        ("PIP_INDEX_URL", "https://mirror.test/simple", "pypi.org", True),
        ("npm_config_registry", "https://mirror.test", "registry.npmjs.org", True),
        ("GITHUB_API_URL", "https://api.github.com", "github.com", False),
        ("OPENAI_BASE_URL", "", "api.openai.com", False),
        ("OPENAI_BASE_URL", "https://[", "api.openai.com", False),
    ],
)
def test_a_dropped_variable_is_named_for_its_public_host(monkeypatch, variable, value, denied, is_named):
    hint = base_urls(monkeypatch, {variable: value}).hint(denied, 0)
    assert hint == (f"the command does not get your {variable}; add --env {variable}" if is_named else "")


def test_the_host_of_a_passed_variable_needs_the_key(monkeypatch):
    urls = base_urls(monkeypatch, GATEWAY, GATEWAY)
    assert urls.hint("llm.corp.test", 0).endswith("add --key OPENAI_API_KEY@llm.corp.test:8443")
    assert (urls.hint("llm.corp.test", 22), urls.hint("api.openai.com", 0)) == ("", "")


def test_a_key_for_the_public_host_gets_a_warning(monkeypatch):
    key = "OPENAI_API_KEY@api.openai.com"
    [warning] = base_urls(monkeypatch, GATEWAY, key=key).warnings()
    assert warning.endswith("it calls api.openai.com in place of llm.corp.test (add --env OPENAI_BASE_URL)")
    assert list(base_urls(monkeypatch, GATEWAY, GATEWAY, key).warnings()) == []
