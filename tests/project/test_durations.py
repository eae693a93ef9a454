"""Each suite records the durations of its tests."""

import pytest

pytest_plugins = ["pytester"]


@pytest.mark.slow
@pytest.mark.parametrize("workers", [0, 1])
def test_each_phase_is_recorded_once(pytester, monkeypatch, workers):
    record = pytester.path / "durations/suite.tsv"
    monkeypatch.setenv("JUNEAU_DURATIONS", str(record))
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    pytester.makepyfile(test_one="import time\ndef test_fails(): time.sleep(0.02); assert False")

    pytester.runpytest_subprocess("-p", "tests.harness.durations", "-p", "xdist", f"-n={workers}")

    setup, call, teardown = (line.split("\t") for line in record.read_text().splitlines())
    assert (setup[1], call[1], teardown[1]) == ("setup", "call", "teardown")
    assert call[2] == "test_one.py::test_fails"
    assert float(call[0]) >= 0.02
