"""How close the BPF programs are to the limits of the kernel's verifier. `pytest -s` prints it."""

from __future__ import annotations

import secrets
import subprocess
import time
from collections.abc import Callable
from unittest.mock import Mock

import pytest

from e2e.kernels import verifier
from juneau.packetplane import PlaneSettings
from juneau.packetplane.bpf import bpffs, btf, loader, prog_load
from tests.harness.measurements import measure

pytestmark = pytest.mark.root


def test_programs_stay_within_the_limits_of_the_verifier(
    record_property: Callable[[str, object], None],
) -> None:
    for name, verified in loader.statistics(PlaneSettings()).items():
        print(f"\n{name}: {verified}")
        record_property(name, verified._asdict())
        assert 0 < verified.instructions <= verified.processed * 2
        assert verified.processed < verifier.MAX_INSTRUCTIONS


@pytest.mark.slow
def test_a_kernel_without_btf_gets_programs_that_load(monkeypatch: pytest.MonkeyPatch) -> None:
    with_btf = loader.statistics(PlaneSettings())["pod_egress"]
    monkeypatch.setattr(btf, "KERNEL_BTF", "/nonexistent")
    assert loader.statistics(PlaneSettings())["pod_egress"].processed != with_btf.processed


def test_each_budget_is_enforced() -> None:
    result = verifier.Result(instructions=466_000, maps=65, stack_bytes=512, frames=8)
    exceeded = [problem.partition(", but")[0] for problem in result.problems()]
    assert exceeded == ["466,000 verified instructions", "65 maps", "512 bytes of stack", "8 nested frames"]


@pytest.mark.parametrize(
    "log",
    [
        "stack depth 288+56\n",
        "stack depth max 352\n"
        "subprog 0 (pod_egress) main insns_self 14281 insns_total 14281 stack 288\n"
        "subprog 1 (global_function) global insns_self 4522 insns_total 4522 stack 56\n",
    ],
    ids=["6.1", "7.3"],
)
def test_stack_frames_are_read_in_each_kernels_format(log: str) -> None:
    assert prog_load.stack_frames(log) == [288, 56]


def test_the_check_before_a_handover_does_not_depend_on_the_log(monkeypatch: pytest.MonkeyPatch) -> None:
    load = Mock(wraps=prog_load.load)
    monkeypatch.setattr(prog_load, "load", load)
    monkeypatch.setattr(prog_load._Loading, "log", lambda self, level: b"the format of a future kernel")
    loader.verify(PlaneSettings())
    assert [call.args[1] for call in load.call_args_list] == list(prog_load.PROGRAMS)


@pytest.mark.measures
def test_loading_again_starts_no_compiler(monkeypatch: pytest.MonkeyPatch) -> None:
    settings = PlaneSettings(pin_path=f"{bpffs.MOUNT_POINT}/jt-{secrets.token_hex(4)}")
    loader.compiled(settings)
    monkeypatch.delattr(subprocess, "Popen")
    try:
        started = time.process_time()
        loader.load(settings).close()
        measure("bpf.load", time.process_time() - started)
    finally:
        bpffs.remove_pins(settings.pin_path)
