"""Maps that are declared with PINNED compile without privileges, as `docker build` needs."""

import os
import subprocess
import sys

import pytest

from juneau.packetplane.bpf import compiled_program_format, compiler, declared_maps
from juneau.packetplane.bpf.maps import MapInfo
from tests.timing.waiting import WAIT_TIMEOUT_S

SOURCE = """\
struct large { __u32 words[500]; };

PINNED("percpu_array", __u32, __u64, counter_map);
PINNED("hash", __u16, struct large,
       nic_map, BPF_F_NO_PREALLOC | BPF_F_RDONLY_PROG);
"""
PROGRAM = "int {}(void *ctx) {{ __u16 key = 1; return nic_map.lookup(&key) != 0; }}\n"


@pytest.mark.slow
def test_compiling_needs_no_capability(require):
    require("" if compiler.find_bcc() else "no bcc (Debian: python3-bpfcc)")
    source = SOURCE + "".join(map(PROGRAM.format, compiled_program_format.PROGRAMS))
    command = [sys.executable, "-c", f"import sys; from {compiler.__name__} import main; sys.exit(main())"]
    if os.geteuid() == 0:
        command = ["setpriv", "--bounding-set=-all", "--inh-caps=-all", *command]

    done = subprocess.run(command, input=source.encode(), capture_output=True, timeout=WAIT_TIMEOUT_S)

    assert done.returncode == 0, done.stdout + done.stderr
    compiled = compiled_program_format.from_bytes(done.stdout, "")
    # The types and flags are those of linux/bpf.h.
    assert compiled.maps == {
        "counter_map": MapInfo(map_type=6, key_size=4, value_size=8, max_entries=1, map_flags=0),
        "nic_map": MapInfo(map_type=1, key_size=2, value_size=2000, max_entries=1, map_flags=1 | 128),
    }
    _, map_places, _ = compiled.programs[compiled_program_format.EGRESS]
    assert [name for _, name in map_places] == ["nic_map"]


def test_lines_keep_their_numbers_for_error_messages():
    lines = declared_maps.rewritten(SOURCE + "the sixth line\n").splitlines()
    assert lines[5] == "the sixth line"
