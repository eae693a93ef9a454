"""How close the BPF programs are to the limits of the kernel's verifier. `pytest -s` prints it."""

from __future__ import annotations

import secrets
import subprocess
import time
from collections.abc import Callable

import pytest
from measurements import measure

from juneau.packetplane import PlaneSettings
from juneau.packetplane.bpf import bpffs, loader

pytestmark = pytest.mark.root

PROCESSED_LIMIT = 500_000
"""Half of what the kernel accepts: other versions of the kernel and the compiler need more."""
STACK_LIMIT = 512 - 150
"""The kernel allows 512 bytes. The rest is headroom for the next feature, and for other compilers."""


def test_programs_stay_within_the_limits_of_the_verifier(
    record_property: Callable[[str, object], None],
) -> None:
    for name, verified in loader.verify(PlaneSettings()).items():
        print(f"\n{name}: {verified}")
        record_property(name, verified._asdict())
        assert 0 < verified.instructions <= verified.processed * 2
        assert verified.processed < PROCESSED_LIMIT
        assert verified.stack_bytes <= STACK_LIMIT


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
