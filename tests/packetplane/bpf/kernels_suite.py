"""The verifiers of Debian's kernels accept the programs, within our budgets: `make check-kernels`.

These kernels also have WireGuard, which that of this machine may lack.
"""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from e2e.kernels import verifier
from e2e.kernels.verifier import Load
from juneau.packetplane import PlaneSettings
from juneau.packetplane.bpf import global_function, loader
from juneau.packetplane.bpf.compiled_program_format import EGRESS, PROGRAMS, CompiledPrograms, Program
from juneau.packetplane.bpf.global_function import NUMBER, Function
from juneau.packetplane.bpf.maps import MapInfo

pytestmark = [pytest.mark.root, pytest.mark.slow, pytest.mark.timeout(1200)]

RELEASE_0_5_0 = "28287f016bc72da72f258ec8e840fc095d5c9e10"
COMPILE_0_5_0 = """
import json
from juneau.packetplane.bpf import compiler, kernel_headers, loader

bcc = compiler._import_bcc()
bcc.BPF.load_func = lambda *arguments: None  # this machine's kernel may reject it too
with kernel_headers.provided():
    compiled = compiler._compile(bcc, loader._read(loader.source_directory() / "pod_egress.c").encode())
program = compiled.programs["pod_egress"]
print(json.dumps([compiled.maps, program.code.hex(), program.map_places]))
"""


@pytest.mark.parametrize("series", verifier.SERIES)
def test_the_programs_load_within_their_budgets(series, tmp_path):
    image = verifier.kernel_image(series)
    loads = [*map(Load, PROGRAMS), Load(EGRESS, has_kernel_btf=False)]
    results = verifier.verify(image, loader.compiled(PlaneSettings()), loads, tmp_path)

    print(f"\n{image.name}")
    for load, result in results.items():
        print(f"  {load}: {result}")
    assert [f"{load}: {problem}" for load, result in results.items() for problem in result.problems()] == []
    assert all(result.instructions for result in results.values())


def test_the_encrypted_overlay_works_on_the_kernels_wireguard():
    command = ["e2e/kernels/run", sys.executable, "-m", "tests.node.linux.kernel_wireguard"]
    assert subprocess.call(command, cwd=Path(__file__).parents[3]) == 0


def test_the_check_rejects_the_program_that_linux_6_18_has_stopped(tmp_path):
    git = ["git", "archive", RELEASE_0_5_0, "juneau", "bpf"]
    archive = subprocess.check_output(git, cwd=Path(__file__).parents[3])
    subprocess.run(["tar", "-x"], input=archive, cwd=tmp_path, check=True)
    printed = subprocess.check_output([sys.executable, "-c", COMPILE_0_5_0], cwd=tmp_path)
    maps, code_in_hex, map_places = json.loads(printed)

    # Each global function of that release took one number.
    code = bytes.fromhex(code_in_hex)
    starts = sorted(set(global_function.call_targets(code).values()))
    program = Program(code, map_places, [Function("function", start, [NUMBER]) for start in starts])
    compiled = CompiledPrograms(
        "GPL", {name: MapInfo(*info) for name, info in maps.items()}, {EGRESS: program}
    )

    results = verifier.verify(verifier.kernel_image("6.18"), compiled, [Load(EGRESS)], tmp_path)
    [problem] = results[Load(EGRESS)].problems()
    assert "Processed 1000001 insn" in problem
