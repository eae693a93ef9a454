"""The checks that confine a finding's script, and that keep a report honest."""

import socket
import subprocess
import sys

import pytest

from juneau.testing.fuzz import BugsFound, CallFault, FuzzError, replay
from juneau.testing.fuzz.ids import Accepted
from juneau.testing.fuzz.reproducers import assembly
from tests.testing.fuzz import framed_clients
from tests.testing.fuzz.fuzzed_servers import PORT

CONNECTS_TO_BOTH = """
def main():
    reach_only_the_server()
    socket.create_connection(State.address).close()
    print("reached the server", flush=True)
    socket.create_connection(("127.0.0.1", {other})).close()
"""


@pytest.mark.slow
def test_a_script_for_a_running_server_reaches_only_that_server():
    with socket.create_server(("127.0.0.1", 0)) as server, socket.create_server(("127.0.0.1", 0)) as other:
        draft = assembly.Draft(CONNECTS_TO_BOTH.format(other=other.getsockname()[1]), 0)
        code = assembly.assemble("x.py", draft, server.getsockname()[1], None)
        done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True)
        assert "reached the server" in done.stdout, done
        assert "allows no traffic" in done.stdout, done
        other.setblocking(False)
        with pytest.raises(BlockingIOError):
            other.accept()


@pytest.mark.slow
def test_the_script_for_a_damaged_reply_is_confined_before_it_makes_a_call(tmp_path):
    with pytest.raises(BugsFound) as found:
        replay(
            "tests.testing.fuzz.framed_clients:serve",
            tcp=PORT,
            calls="tests.testing.fuzz.framed_clients:keeps_a_damaged_connection",
            faults=[CallFault(2, "mutate", data=b"qz\r\n")],
            output=tmp_path,
            run_scripts=False,
        )
    code = found.value.report.findings[0].script.read_text()
    before_calls, _, _ = code.partition("calls = Calls(")
    assert "    reach_only_the_server()" in before_calls


def test_a_script_that_crashes_is_not_reported_as_showing_the_bug(tmp_path):
    draft = assembly.Draft("def main():\n    return 'a bug'\n", 0, ("raise KeyError",))
    with pytest.raises(assembly.NoScript, match="it ends with: KeyError"):
        assembly.write_script(tmp_path / "script.py", "", [draft], 0, None, "", assembly.ScriptBudget())


def test_scripts_that_never_end_share_one_budget_and_are_kept(tmp_path):
    endless = assembly.Draft("def main():\n    pass\n", 0, ("time.sleep(600)",))
    budget = assembly.ScriptBudget(3)
    shown = []

    def write(name):
        return assembly.write_script(tmp_path / name, "", [endless], 0, None, "", budget, shown.append)

    assert write("first.py") == "it was not tried to its end, because it still ran after 2 s"
    assert write("second.py") == "it was not tried, because earlier scripts have used up the time for that"
    assert shown[0] == "0 of 2 s"
    assert sorted(path.name for path in tmp_path.iterdir()) == ["first.py", "second.py"]


@pytest.mark.parametrize(
    ("left_s", "pauses_s", "share_s"), [(60, 0, 30), (60, 10, 40), (60, 40, 60), (1e9, 0, 120)]
)
def test_a_script_gets_its_pauses_and_half_of_the_remaining_time(left_s, pauses_s, share_s):
    assert assembly.ScriptBudget(left_s).share_of(assembly.Draft("", pauses_s)) == share_s


@pytest.mark.parametrize(
    "fault",
    [CallFault(0, "mutate", at=-1), CallFault(0, "mutate", length=-1), CallFault(0, "mutate", data="text")],
)
def test_an_invalid_fault_is_refused(fault):
    with pytest.raises(FuzzError, match="is invalid"):
        replay(framed_clients.serve, tcp=PORT, calls=framed_clients.correct, faults=[fault])


def test_accepting_a_symptom_at_one_place_does_not_accept_it_at_another(tmp_path):
    (tmp_path / "accepted").write_text("segmentation@app.first known\n")
    accepted = Accepted(tmp_path / "accepted", ("segmentation",))
    assert accepted.covers(("segmentation", "@app.first"))
    assert not accepted.covers(("segmentation", "@app.second"))
