"""How kernel headers, bpffs and bcc are found, and the errors if they are missing."""

from __future__ import annotations

import os
import re
import sys
from pathlib import Path

import pytest

from juneau.packetplane import PlaneError
from juneau.packetplane.bpf import bpffs, compiler, kernel_headers

COMPLETE = ("include/linux/kconfig.h", "include/uapi/linux/bpf.h")
GENERATED = "include/generated/autoconf.h"


def tree(directory: Path, *names: str) -> Path:
    for name in names:
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_text(f"{directory.name}/{name}")
    return directory


def debian(sources: Path, version: str, flavour: str = "amd64") -> None:
    tree(sources / f"linux-headers-{version}-common", *COMPLETE, "Makefile", "arch/x86/Makefile")
    own = tree(sources / f"linux-headers-{version}-{flavour}", GENERATED, "Makefile", "arch/x86/module.lds")
    (own / "scripts").symlink_to("nowhere")


def test_debians_two_header_trees_are_merged(tmp_path: Path) -> None:
    debian(tmp_path / "src", "6.1.0-9")
    found = kernel_headers.find(tmp_path / "src", tmp_path)
    assert kernel_headers.is_complete(found)
    assert (found / "Makefile").read_text() == "linux-headers-6.1.0-9-amd64/Makefile"
    assert (found / "arch/x86/Makefile").exists()
    assert (found / "arch/x86/module.lds").exists()
    assert (found / "include/linux").is_symlink()
    assert not (found / "scripts").is_symlink()


def test_versions_are_compared_as_numbers(tmp_path: Path) -> None:
    for version in ("6.9.0-1", "6.12.0-2", "6.1.0-30"):
        debian(tmp_path / "src", version)
    assert kernel_headers.find(tmp_path / "src", tmp_path).name == "linux-headers-6.12.0-2-amd64"


def test_flavours_with_dashes_find_their_common_tree(tmp_path: Path) -> None:
    debian(tmp_path / "src", "6.1.0-9", "cloud-amd64")
    assert kernel_headers.is_complete(kernel_headers.find(tmp_path / "src", tmp_path))


def test_a_complete_tree_is_used_unchanged(tmp_path: Path) -> None:
    own = tree(tmp_path / "src/linux-headers-6.8.0-generic", *COMPLETE, GENERATED)
    assert kernel_headers.find(tmp_path / "src", tmp_path) == own


@pytest.mark.parametrize("half", ["common", "amd64"])
def test_without_a_complete_tree_the_error_names_the_package(tmp_path: Path, half: str) -> None:
    debian(tmp_path / "src", "6.1.0-9")
    other = "amd64" if half == "common" else "common"
    (tmp_path / f"src/linux-headers-6.1.0-9-{other}").rename(tmp_path / "elsewhere")
    with pytest.raises(PlaneError, match=r"apt install linux-headers-"):
        kernel_headers.find(tmp_path / "src", tmp_path)


def test_a_chosen_tree_is_used(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(kernel_headers.BCC_KERNEL_SOURCE, "/chosen")
    with kernel_headers.provided() as tree:
        assert tree == Path("/chosen")
    assert os.environ[kernel_headers.BCC_KERNEL_SOURCE] == "/chosen"


@pytest.mark.parametrize("installed", ["other.py", "bcc.py"], ids=["none", "the unrelated one of PyPI"])
def test_without_bcc_the_error_says_what_to_install(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], tmp_path: Path, installed: str
) -> None:
    (tmp_path / installed).touch()
    monkeypatch.setattr(sys, "path", [str(tmp_path)])
    monkeypatch.setattr(compiler, "_SYSTEM", ())
    assert compiler.main() == 1
    assert re.search(r"apt install python3-bpfcc.*PyPI's bcc is another package", capsys.readouterr().out)


MOUNTS = """\
22 1 254:0 / / rw,relatime - ext4 /dev/vda rw
23 22 0:21 / /sys rw,nosuid - sysfs sysfs rw
24 23 0:22 / /sys/fs/bpf rw,nosuid shared:9 - bpf bpf rw,mode=700
25 22 0:23 / /mnt/a\\040b rw - bpf bpf rw
26 22 0:24 / /run rw - tmpfs tmpfs rw
27 26 0:25 / /run rw - bpf bpf rw
"""


@pytest.mark.parametrize(
    ("path", "kind"),
    [
        ("/sys/fs/bpf", "bpf"),
        ("/sys/fs/bpf/juneau/x", "bpf"),
        ("/sys/fs/bpfx", "sysfs"),
        ("/sys/fs", "sysfs"),
        ("/mnt/a b/juneau", "bpf"),
        ("/run/juneau", "bpf"),
        ("/var", "ext4"),
    ],
)
def test_the_file_system_of_a_path(path: str, kind: str) -> None:
    assert bpffs.file_system_of(path, MOUNTS) == kind


def test_pins_outside_a_bpf_file_system_are_refused(tmp_path: Path) -> None:
    with pytest.raises(
        PlaneError, match=r"not on a bpf file system \(choose a directory below /sys/fs/bpf\)"
    ):
        bpffs.ensure_directory(str(tmp_path))
