"""CI runs every test that only an API server can show."""

import pytest

pytest_plugins = ["pytester"]

TESTS = """
import pytest

both = pytest.mark.parametrize("store", ["embedded", pytest.param("kubernetes", marks=pytest.mark.api)])

@both
def test_first(store): pass

@both
def test_second(store): pass

@pytest.mark.api
@pytest.mark.parametrize("verb", ["get", "list"])
def test_rbac(verb): pass
"""


@pytest.mark.parametrize(
    ("is_sample", "repeats"),
    [("1", ["test_first[kubernetes]"]), ("", ["test_first[kubernetes]", "test_second[kubernetes]"])],
)
@pytest.mark.slow
def test_the_sample_leaves_out_only_repeats_of_the_embedded_store(pytester, monkeypatch, is_sample, repeats):
    monkeypatch.setenv("JUNEAU_API_SAMPLE", is_sample)
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    pytester.makeconftest("from tests.control.conftest import pytest_collection_modifyitems")
    pytester.makeini("[pytest]\nmarkers = api")
    pytester.makepyfile(TESTS)

    lines = pytester.runpytest_subprocess("--collect-only", "-q", "-m=api").outlines

    selected = [line.partition("::")[2] for line in lines if "::" in line]
    assert selected == [*repeats, "test_rbac[get]", "test_rbac[list]"]
