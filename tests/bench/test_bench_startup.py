"""The benchmark of start-up times runs, and refuses what it cannot compare."""

import pytest

from bench import startup
from bench.model import ROOT


@pytest.mark.slow
@pytest.mark.root
def test_each_command_is_measured():
    results = startup.measure([ROOT], rounds=1)
    assert list(results) == ["juneau get", "juneau apply", "a daemon's successor"]
    assert all(seconds > 0 for [[seconds]] in results.values())


def test_a_folder_without_juneau_is_refused(tmp_path, capsys):
    """Python would fall back to the installed package, and every ratio would be 1."""
    with pytest.raises(SystemExit):
        startup.main(["--before", str(tmp_path)])
    assert "not a checkout of juneau" in capsys.readouterr().err
