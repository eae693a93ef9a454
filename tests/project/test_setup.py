"""scripts/setup on other systems, with stand-ins for their programs."""

import shutil
import subprocess
import tomllib
from pathlib import Path

import pytest
from packaging.requirements import Requirement

ROOT = Path(__file__).parents[2]


def setup_on(folder, system, *stages, **programs):
    script = (ROOT / "scripts/setup").read_text()
    script = script.replace("/usr/bin/python3", "python3").replace("/etc/os-release", "os-release")
    programs = {"id": "echo 1000", "python3": "", "uname": "echo Linux"} | programs
    files = {f"bin/{name}": f"#!/bin/sh\n{text}\n" for name, text in programs.items()}
    files |= {"scripts/setup": script, "os-release": system, "pyproject.toml": "", ".venv/bin/pip": ""}
    for name, text in (files | {".venv/bin/python": '#!/bin/sh\necho "$@"\n'}).items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)
        (folder / name).chmod(0o755)
    for name in ("bash", "dirname", "grep", "touch"):
        (folder / "bin" / name).symlink_to(shutil.which(name))
    command = [folder / "scripts/setup", *stages]
    return subprocess.run(command, env={"PATH": f"{folder}/bin"}, capture_output=True, text=True)


DPKG = {"dpkg": "echo amd64", "dpkg-query": "exit 1"}


def test_an_old_python_is_refused_before_anything_is_installed(tmp_path):
    old = '[ "$1" = --version ] && echo Python 3.10.12'
    done = setup_on(tmp_path, "ID=ubuntu", python3=old, id="echo 0", **DPKG, **{"apt-get": ""})
    assert (done.returncode, done.stdout) == (1, "")
    assert done.stderr == "setup: juneau needs Python 3.11 or later on PATH, but found Python 3.10.12\n"


@pytest.mark.parametrize("system", ["ID=ubuntu", 'ID=linuxmint\nID_LIKE="ubuntu debian"'])
def test_ubuntu_gets_its_own_packages(tmp_path, system):
    named = set(setup_on(tmp_path, f"{system}\nUBUNTU_CODENAME=noble", "test", **DPKG).stderr.split())
    assert {"linux-headers-generic", "linux-tools-generic"} <= named
    assert not {"linux-headers-amd64", "bpftool", "chromium"} & named


def test_the_fast_tier_installs_no_browser_database_or_prometheus(tmp_path):
    done = setup_on(tmp_path, "VERSION_CODENAME=bookworm", "fast", **DPKG)
    assert "python3-bpfcc" in done.stderr
    assert not {"chromium", "postgresql", "redis-server", "prometheus"} & set(done.stderr.split())
    assert "-e .[lab,test-fast]" in done.stdout


@pytest.mark.parametrize("target", ["format", "check"])
def test_format_and_check_install_no_browser_database_or_compiler(tmp_path, target):
    assert f"\n{target}:\n\t@scripts/setup {target}\n" in (ROOT / "Makefile").read_text()
    done = setup_on(tmp_path, "VERSION_CODENAME=bookworm", target, **DPKG)
    assert not {"chromium", "postgresql", "redis-server", "clang"} & set(done.stderr.split())
    assert "dev" in done.stdout


def test_macos_takes_a_newer_python_than_its_own(tmp_path):
    done = setup_on(tmp_path, "", uname="echo Darwin", python3="exit 1", **{"python3.13": ""})
    assert (done.returncode, done.stderr) == (0, "")
    assert "-e .[lab]" in done.stdout


@pytest.mark.parametrize(
    ("system", "machine"), [("darwin", "x86_64"), ("darwin", "arm64"), ("linux", "x86_64")]
)
def test_only_intel_macs_get_a_cryptography_before_49_which_has_no_wheel_for_them(system, machine):
    def applying(lines):
        environment = {"sys_platform": system, "platform_machine": machine}
        found = [Requirement(line) for line in lines if line.startswith("cryptography")]
        return [each.specifier for each in found if not each.marker or each.marker.evaluate(environment)]

    allowed = applying(tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["dependencies"])
    [[pinned]] = applying((ROOT / "constraints.txt").read_text().splitlines())

    assert all(pinned.version in each for each in allowed)
    is_intel_mac = (system, machine) == ("darwin", "x86_64")
    assert any("49" not in each for each in allowed) == is_intel_mac
