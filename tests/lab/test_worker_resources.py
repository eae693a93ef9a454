"""A worker runs ordinary programs, with the memory, disk and variables that its package is given."""

import pytest

from tests.lab.labcli import TWO_VPCS, LabCli
from tests.lab.workers_lab import PODS, SERVICES, begin, run
from tests.timing.waiting import wait_until

pytestmark = [pytest.mark.root, pytest.mark.slow]

OPTIONS = (
    "--service-memory=eval-service=256",
    "--service-tmp=eval_service.py=128",
    "--service-env=eval-service=URL=postgres://db/?a=b c$(HOME)",
    "--service-env=eval-service=TZ=XYZ-9",
    "--service-env=well-behaved-service=OTHER=of-the-neighbour",
)


@pytest.fixture(scope="module")
def shared(tmp_path_factory):
    cli = LabCli(tmp_path_factory.mktemp("resources"))
    cli.up(TWO_VPCS + PODS, *SERVICES, *OPTIONS)
    yield cli
    cli.run("lab", "down")
    assert cli.leftovers() == []


THREADS = """
import threading
go = threading.Event()
threads = [threading.Thread(target=go.wait) for _ in range(400)]
def fits(mib):
    try:
        return bool(bytearray(mib << 20))
    except MemoryError:
        return False
try:
    for each in threads:
        each.start()
    result = [fits(20), fits(256)]
finally:
    go.set()
"""


def test_threads_take_little_of_the_memory_limit_and_do_not_lift_it(shared):
    assert run(shared, THREADS) == "[True, False]"
    limit = "import resource; result = resource.getrlimit(resource.RLIMIT_DATA)[0] >> 20"
    wait_until(lambda: 256 <= int(run(shared, limit)) < 300)


def test_a_thread_has_the_stack_of_an_ordinary_process(shared):
    code = """
import json, sys
from concurrent.futures import ThreadPoolExecutor
sys.setrecursionlimit(10_000)
with ThreadPoolExecutor() as pool:
    result = len(pool.submit(lambda: repr(json.loads('[' * 9000 + ']' * 9000))).result())
sys.setrecursionlimit(1000)
"""
    assert run(shared, code) == "18000"


FILL = """
import errno, os, tempfile
with tempfile.TemporaryFile(buffering=0, dir=%r) as file:
    try:
        while file.tell() < 200 << 20:
            file.write(bytes(1 << 20))
    except OSError as error:
        result = errno.errorcode[error.errno], 100 < file.tell() >> 20 <= 128
"""


@pytest.mark.parametrize("directory", [None, "/var/tmp"])
def test_temporary_files_have_their_limit_and_free_it_again(shared, directory):
    assert run(shared, FILL % directory) == "('ENOSPC', True)"


def test_temporary_files_are_on_disk_and_end_with_the_worker(shared):
    kind = "result = [each.split()[2] for each in open('/proc/mounts') if each.split()[1] == '/tmp']"
    assert run(shared, f"open('/tmp/left', 'w').close(); {kind}") == "['ext4']"
    begin(shared, "import os; os._exit(3)")
    wait_until(lambda: run(shared, "import os; result = os.path.exists('/tmp/left')") == "False")


def test_its_user_has_a_name_and_a_home(shared):
    code = """
import getpass, grp, os, pwd, subprocess
child = subprocess.check_output('echo $(whoami) >/dev/stdout', shell=True, text=True).strip()
result = getpass.getuser(), child, grp.getgrgid(os.getgid()).gr_name, pwd.getpwuid(os.getuid()).pw_dir
"""
    assert run(shared, code) == "('service', 'service', 'service', '/var/tmp')"


def test_it_has_pseudo_terminals(shared):
    code = "import os; a, b = os.openpty(); os.write(a, b'x\\n'); result = os.read(b, 9), os.ttyname(b)"
    assert run(shared, code) == "(b'x\\n', '/dev/pts/0')"


def test_a_package_has_its_own_variables_and_no_others(shared):
    code = """
import os, time
everything = str(os.environ) + open('/proc/self/environ').read()
result = os.environ['URL'], time.strftime('%Z'), 'of-the-neighbour' in everything
"""
    assert run(shared, code) == "('postgres://db/?a=b c$(HOME)', 'XYZ', False)"


def test_dict_config_does_not_silence_the_errors_of_handlers(shared):
    code = "import logging.config; logging.config.dictConfig({'version': 1}); raise BaseException('planted')"
    begin(shared, code)
    wait_until(lambda: "BaseException: planted" in shared.log())


OWN_LOGGING = """
import io, logging.config, sys
sys.stdout.reconfigure(line_buffering=True)
sys.stdout = io.TextIOWrapper(sys.stdout.buffer, "utf-8", line_buffering=True)
streams = "stdout", "stderr"
handlers = {to: {"class": "logging.StreamHandler", "stream": f"ext://sys.{to}"} for to in streams}
logging.config.dictConfig({"version": 1, "handlers": handlers, "root": {"handlers": list(handlers)}})
logging.warning("of its handler")
print("printed after that")
sys.stdout.buffer.write(b"as bytes\\n")
result = "done"
"""


def test_a_package_that_configures_logging_has_all_its_output_in_its_log(shared):
    assert run(shared, OWN_LOGGING) == "done"
    wait_until(lambda: "as bytes" in shared.log())
    log = shared.run("lab", "logs", "eval_service.py").stdout
    assert log.count("of its handler") == 2
    assert "print: printed after that" in log
    assert "print: as bytes" in log


def test_a_segmentation_fault_is_logged_with_its_stack(shared):
    begin(shared, "import ctypes\ndef crashes_here(): ctypes.string_at(0)\ncrashes_here()")
    wait_until(lambda: "in crashes_here" in shared.log())
    wait_until(lambda: run(shared, "result = 'works'") == "works")


@pytest.mark.parametrize(
    ("option", "error"),
    [
        ("--service-memory=eval-service=63", "allowed 64..1048575"),
        ("--service-tmp=eval-service=1G", "allowed 0..1048575"),
        ("--service-env=eval-service=A", "not of the form PACKAGE=NAME=VALUE"),
        ("--service-env=eval-service=PYTHONPATH=/x", "PYTHONPATH would have no effect"),
        ("--service-env=other=A=b", "--service-env other: no such package"),
    ],
)
def test_an_option_that_cannot_be_honoured_is_refused(lab, option, error):
    done = lab.run("lab", "up", "-f", lab.write(TWO_VPCS), *SERVICES, option)
    assert (done.returncode, error in done.stderr) == (2, True), done.stderr
