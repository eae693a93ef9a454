"""When the BPF programs are compiled, and what is loaded if the cache or the pins are not as expected."""

from __future__ import annotations

import errno
import gc
import logging
import os
import platform
import secrets
import subprocess
import sys
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest

from juneau.packetplane import PlaneError, PlaneSettings
from juneau.packetplane.bpf import (
    bpffs,
    compiled_program_cache,
    compiled_program_format,
    compiler,
    global_function,
    loader,
    maps,
)
from juneau.packetplane.bpf.compiled_program_format import CompiledPrograms, Program
from juneau.packetplane.bpf.maps import MapInfo
from tests.timing.waiting import WAIT_TIMEOUT_S

RETURN_0 = bytes.fromhex("b7000000000000009500000000000000")
RETURN_NOTHING = bytes.fromhex("9500000000000000")
SOURCE = """\
#include "answer.h"

int pod_egress(struct __sk_buff *skb)
{
	__u32 key = 1;
	struct answer *found = nic_map.lookup(&key);

	return found ? found->value : 0;
}
"""
OTHERS = "".join(
    f"int {name}(void *ctx) {{ return 0; }}\n"
    for name in compiled_program_format.PROGRAMS
    if name != compiled_program_format.EGRESS
)
HEADER = """\
struct answer {
	__u32 value;
};

BPF_F_TABLE("hash", __u32, struct answer, nic_map, 1, BPF_F_NO_PREALLOC);
"""


def programs(code: bytes) -> CompiledPrograms:
    return CompiledPrograms("GPL", {}, {name: Program(code, ()) for name in compiled_program_format.PROGRAMS})


@pytest.fixture
def settings(tmp_path: Path) -> Iterator[PlaneSettings]:
    """A source with a header, a cache of its own, and pins that are removed after the test."""
    (tmp_path / "bpf/include").mkdir(parents=True)
    (tmp_path / "bpf/pod_egress.c").write_text(SOURCE + OTHERS)
    (tmp_path / "bpf/include/answer.h").write_text(HEADER)
    pins = f"{bpffs.MOUNT_POINT}/jt-{secrets.token_hex(4)}"
    yield PlaneSettings(pin_path=pins, bpf_source=tmp_path / "bpf", cache_path=tmp_path / "cache")
    bpffs.remove_pins(pins)


@pytest.fixture
def compilations(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Replaces the compiler, and records what it was asked to compile."""
    texts: list[str] = []

    def compile_source(text: str) -> CompiledPrograms:
        texts.append(text)
        return programs(RETURN_0)

    monkeypatch.setattr(compiler, "compile_source", compile_source)
    return texts


def cached(settings: PlaneSettings) -> Path:
    assert settings.cache_path
    [file] = settings.cache_path.iterdir()
    return file


def test_programs_are_compiled_once(settings: PlaneSettings, compilations: list[str]) -> None:
    assert loader.compiled(settings) == loader.compiled(settings) == programs(RETURN_0)
    assert len(compilations) == 1


def test_a_changed_header_compiles_again(settings: PlaneSettings, compilations: list[str]) -> None:
    loader.compiled(settings)
    assert settings.bpf_source
    (settings.bpf_source / "include/answer.h").write_text(HEADER.replace("__u32", "__u64"))
    loader.compiled(settings)
    assert ["__u64 value" in text for text in compilations] == [False, True]


def test_another_version_of_bcc_compiles_again(
    settings: PlaneSettings, compilations: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    loader.compiled(settings)
    monkeypatch.setattr(compiler, "version", lambda: b"another")
    loader.compiled(settings)
    assert len(compilations) == 2


def make_shorter(file: Path) -> None:
    file.write_bytes(file.read_bytes()[:-1])


def make_empty(file: Path) -> None:
    file.write_bytes(b"")


def flip_a_bit(file: Path) -> None:
    content = bytearray(file.read_bytes())
    content[-20] ^= 1
    file.write_bytes(content)


def make_writable_for_others(file: Path) -> None:
    file.chmod(0o620)


def replace_by_a_link(file: Path) -> None:
    file.symlink_to(file.rename(file.parent.with_name("elsewhere")))


def replace_by_a_pipe(file: Path) -> None:
    file.unlink()
    os.mkfifo(file)


def replace_by_other_programs(file: Path) -> None:
    file.write_bytes(compiled_program_format.to_bytes(programs(RETURN_NOTHING), "another key"))


@pytest.mark.parametrize(
    "change",
    [
        make_shorter,
        make_empty,
        flip_a_bit,
        make_writable_for_others,
        replace_by_a_link,
        replace_by_a_pipe,
        replace_by_other_programs,
    ],
)
def test_a_bad_file_in_the_cache_is_replaced(
    settings: PlaneSettings, compilations: list[str], change: Callable[[Path], None]
) -> None:
    loader.compiled(settings)
    change(cached(settings))
    for _ in range(2):
        assert loader.compiled(settings) == programs(RETURN_0)
        assert len(compilations) == 2


@pytest.mark.root
def test_a_file_of_another_user_is_ignored(settings: PlaneSettings, compilations: list[str]) -> None:
    loader.compiled(settings)
    os.chown(cached(settings), 65534, 0)
    loader.compiled(settings)
    assert len(compilations) == 2


def test_an_unwritable_cache_is_only_a_warning(
    settings: PlaneSettings, compilations: list[str], caplog: pytest.LogCaptureFixture
) -> None:
    assert settings.cache_path
    settings.cache_path.write_text("a file in the way")
    with caplog.at_level(logging.WARNING):
        assert loader.compiled(settings) == programs(RETURN_0)
    assert "the next start compiles the BPF programs again" in caplog.text


def test_the_cache_keeps_the_latest_files(tmp_path: Path) -> None:
    for number in range(20):
        compiled_program_cache.write(tmp_path / f"{number}.bpf", b"")
        os.utime(tmp_path / f"{number}.bpf", (number, number))
    assert sorted(int(path.stem) for path in tmp_path.iterdir()) == list(range(12, 20))


def test_programs_of_the_package_need_no_compiler(
    settings: PlaneSettings, compilations: list[str], monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr(loader, "SHIPPED", tmp_path / "compiled/machine.bpf")
    loader.build(loader.SHIPPED)
    assert loader.compiled(replace(settings, bpf_source=None)) == programs(RETURN_0)
    assert len(compilations) == 1
    loader.compiled(settings)
    assert len(compilations) == 2, "they were built from other sources"


LOAD = """\
import sys
from pathlib import Path
from juneau.packetplane import PlaneSettings
from juneau.packetplane.bpf import compiler, loader

sys.modules["bcc"] = None
pins, source, cache, may_compile = sys.argv[1:]
if not may_compile:
    del compiler.compile_source
loader.load(PlaneSettings(pin_path=pins, bpf_source=Path(source), cache_path=Path(cache))).close()
"""


@pytest.mark.root
def test_two_processes_fill_the_cache_and_the_next_one_needs_no_compiler(settings: PlaneSettings) -> None:
    def start(pins: str, may_compile: str) -> subprocess.Popen[str]:
        arguments = pins, str(settings.bpf_source), str(settings.cache_path), may_compile
        command = [sys.executable, "-P", "-c", LOAD, *arguments]
        return subprocess.Popen(command, stderr=subprocess.PIPE, text=True)

    other = f"{settings.pin_path}-other"
    try:
        both = start(settings.pin_path, "yes"), start(other, "yes")
        assert [process.communicate(timeout=WAIT_TIMEOUT_S)[1] for process in both] == ["", ""]
        assert start(other, "").communicate(timeout=WAIT_TIMEOUT_S)[1] == ""
    finally:
        bpffs.remove_pins(other)
    assert cached(settings).stat().st_mode & 0o777 == 0o600


@pytest.mark.root
def test_a_program_that_the_kernel_rejects(
    settings: PlaneSettings, compilations: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """As on another kernel than the one for which it was compiled."""
    monkeypatch.setattr(compiler, "compile_source", lambda _: programs(RETURN_NOTHING))
    gc.collect()  # or it may close what earlier tests have left
    before = os.listdir("/proc/self/fd")
    with pytest.raises(PlaneError, match=r"(?s)load program \w+: Permission denied.*R0 !read_ok"):
        loader.load(settings)
    assert os.listdir("/proc/self/fd") == before


@pytest.mark.root
@pytest.mark.parametrize(
    ("file", "old", "new", "message"),
    [
        ("include/answer.h", "__u32 value", "nonsense value", r"include/answer\.h:2:2: error: unknown type"),
        ("pod_egress.c", "found ? ", "1 ? ", r"@ pod_egress\.c:8\n.*\n.*invalid mem access"),
        ("pod_egress.c", "answer.h", "missing.h", r"pod_egress\.c:1:10: fatal error: 'missing\.h' file"),
    ],
)
def test_errors_name_the_file_and_the_line(
    settings: PlaneSettings, file: str, old: str, new: str, message: str
) -> None:
    assert settings.bpf_source
    path = settings.bpf_source / file
    path.write_text(path.read_text().replace(old, new))
    with pytest.raises(PlaneError, match=message):
        loader.load(settings)


WITHOUT_CHECK = """\
#include "answer.h"

GLOBAL int plus(struct __sk_buff *skb, __u32 number,
		const struct answer *answer)
{
	return answer->value + number;
}

int pod_egress(struct __sk_buff *skb)
{
	return plus(skb, 1, 0);
}
"""


@pytest.mark.root
@pytest.mark.slow
def test_an_error_in_a_global_function_names_its_line(settings: PlaneSettings) -> None:
    (settings.bpf_source / "pod_egress.c").write_text(WITHOUT_CHECK + OTHERS)
    with pytest.raises(PlaneError, match=r"@ pod_egress\.c:6\n.*\n.*R3 invalid mem access"):
        loader.load(settings)


def test_a_global_function_cannot_take_a_pointer_to_bytes() -> None:
    with pytest.raises(PlaneError, match=r"GLOBAL sum: `const __u8 \*mac` is neither a number nor a pointer"):
        global_function.rewritten("GLOBAL int sum(int first, const __u8 *mac)\n{\n}\n")


@pytest.mark.root
@pytest.mark.parametrize(
    ("call", "code", "message"),
    [
        ("create_map", errno.ENOMEM, "raise the container's memory limit"),
        ("create_map", errno.EINVAL, f"Invalid argument on Linux {platform.release()} (boot a kernel"),
        ("create_map", errno.EPERM, "check seccomp"),
        ("pin", errno.EROFS, "Read-only file system (mount it read-write)"),
        ("pin", errno.ENOSPC, "No space left on device (try: juneau doctor)"),
    ],
)
def test_errors_of_bpffs_name_their_cause(settings, monkeypatch, call, code, message) -> None:
    bpffs.ensure_directory(settings.pin_path)
    monkeypatch.setattr(maps, call, Mock(side_effect=OSError(code, os.strerror(code))))
    wanted = {"nic_map": MapInfo(map_type=1, key_size=4, value_size=8, max_entries=16, map_flags=0)}
    with pytest.raises(PlaneError) as raised, bpffs.open_maps(wanted, settings.pin_path):
        pass
    assert message in str(raised.value)
    assert "needs root" not in str(raised.value)


@pytest.mark.root
def test_a_dot_in_the_directory_is_named(settings: PlaneSettings) -> None:
    with pytest.raises(PlaneError, match="bpffs allows no dot"):
        bpffs.ensure_directory(f"{settings.pin_path}/node.example")


@pytest.mark.root
def test_a_pinned_map_is_kept_unless_it_differs(settings: PlaneSettings) -> None:
    def map_id(info: MapInfo) -> str:
        with bpffs.open_maps({"nic_map": info}, settings.pin_path) as fds:
            lines = Path(f"/proc/self/fdinfo/{fds['nic_map']}").read_text().splitlines()
        return next(line for line in lines if line.startswith("map_id:"))

    bpffs.ensure_directory(settings.pin_path)
    hash_map = MapInfo(map_type=1, key_size=4, value_size=8, max_entries=16, map_flags=0)
    first = map_id(hash_map)
    assert map_id(hash_map) == first
    assert map_id(hash_map._replace(map_flags=1)) == first  # BPF_F_NO_PREALLOC: see migration.is_usable
    for change in ({"map_type": 9}, {"value_size": 4}, {"max_entries": 32}, {"map_flags": 64}):
        other = hash_map._replace(**change)
        assert map_id(other) != map_id(hash_map)
