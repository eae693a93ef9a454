"""What `make kind-up` does before it needs a cluster. `make test-docker` runs it with a real engine."""

from __future__ import annotations

import shutil
import subprocess
import tarfile
import zipfile
from pathlib import Path

import pytest

from e2e.kind import package

ROOT = Path(__file__).parents[2]
UTILITIES = "basename bash cat cksum cut dirname grep make mktemp realpath rm sed tee"
CREATE = "kind create cluster --config=e2e/kind/cluster.yaml"
DOCKER_WITHOUT_REGISTRY = 'case "$*" in *-slim) exit 1; esac'
KIND_WITHOUT_REGISTRY = 'case "$*" in create*.yaml) echo "ERROR: failed to pull image" >&2; exit 1; esac'


def wheel(folder, name, requires=(), entry_points=""):
    path, about = folder / f"{name}-1-py3-none-any.whl", f"{name}-1.dist-info"
    needs = "".join(f"Requires-Dist: {each}\n" for each in requires)
    with zipfile.ZipFile(path, "w") as archive:
        archive.writestr(f"{name}.py", "")
        archive.writestr(f"{about}/METADATA", f"Metadata-Version: 2.1\nName: {name}\nVersion: 1\n{needs}")
        archive.writestr(f"{about}/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\n")
        archive.writestr(f"{about}/entry_points.txt", entry_points)
        archive.writestr(f"{about}/RECORD", "")
    return path


@pytest.mark.slow
def test_a_package_comes_with_its_dependencies_but_without_juneau(tmp_path, monkeypatch):
    monkeypatch.setenv("PIP_NO_INDEX", "1")
    monkeypatch.setenv("PIP_FIND_LINKS", str(tmp_path))
    wheel(tmp_path, "juneau_netlib")
    requires = ["Juneau_Net[lab]>=0.1", "juneau-netlib", "absent; extra == 'test'"]
    own = wheel(tmp_path, "own", requires, "[juneau.services]\nclock = own:Clock\n")
    layer, services = package.layer(own, tmp_path)
    with tarfile.open(layer) as archive:
        modules = [name for name in archive.getnames() if name.endswith(".py")]
    assert modules == [f"opt/juneau/services/own/{name}.py" for name in ("juneau_netlib", "own")]
    assert services == ["clock"]


@pytest.mark.slow
def test_a_package_without_services_is_refused(tmp_path):
    with pytest.raises(package.BadPackage, match="has no entry point in the group"):
        package.layer(wheel(tmp_path, "own"), tmp_path)


class Machine:
    """A copy of the scripts, whose programs only record their calls. It has neither Python nor root."""

    def __init__(self, folder):
        self.folder = folder
        shutil.copytree(ROOT / "e2e/kind", folder / "e2e/kind")
        for name in ("Makefile", "scripts/debian-suite", "examples/vpc-endpoint.yaml"):
            (folder / name).parent.mkdir(exist_ok=True)
            shutil.copy(ROOT / name, folder / name)

        (folder / "bin").mkdir()
        for name in UTILITIES.split():
            (folder / "bin" / name).symlink_to(shutil.which(name))
        for name in ("bin/apt-get", "bin/docker", "bin/helm", "bin/kind", "scripts/setup"):
            self.fake(name)
        self.fake("bin/kubectl", "cat >/dev/null")
        self.fake("bin/id", "echo 1000")

    def fake(self, name, script=""):
        path = self.folder / name
        path.write_text(f'#!/bin/sh\necho "{path.name} $*" >>{self.folder}/calls\n{script}\n')
        path.chmod(0o755)

    def make(self, *arguments):
        """Return the last line of the error, or "" after success."""
        done = subprocess.run(
            ["make", *arguments],
            cwd=self.folder,
            env={"PATH": f"{self.folder}/bin"},
            input="",
            capture_output=True,
            text=True,
        )
        return done.stderr.splitlines()[-2] if done.returncode else ""  # make adds a line

    def calls(self, start):
        return [line for line in (self.folder / "calls").read_text().splitlines() if line.startswith(start)]


@pytest.fixture
def machine(tmp_path):
    return Machine(tmp_path)


@pytest.mark.parametrize(
    "path", ["examples/vpc-endpoint.yaml", "examples", "missing", "missing.whl", "a `b`"]
)
def test_what_is_no_package_is_refused(machine, path):
    assert f"SERVICE={path}: not a wheel, nor a folder with" in machine.make("kind-up", f"SERVICE={path}")


def test_the_wheel_behind_a_link_is_installed_in_a_container_that_is_removed_after_a_failure(machine):
    own = wheel(machine.folder, "own")
    (machine.folder / "latest.whl").symlink_to(own)
    machine.fake("bin/docker", "case $1 in create) echo c1;; start) echo bad package >&2; exit 1; esac")

    assert machine.make("kind-up", "SERVICE=latest.whl") == "bad package"
    assert machine.calls("docker cp") == [f"docker cp {own} c1:/service/"]
    assert machine.calls("docker rm") == ["docker rm --force c1"]
    assert machine.calls("kind") == []


@pytest.mark.parametrize("target", ["kind-up", "kind-down", "e2e-kind"])
def test_make_looks_for_an_engine_before_it_installs_or_builds_anything(machine, target):
    machine.fake("bin/docker", "exit 1")
    error = machine.make(target)
    assert error.startswith("kind needs an engine for containers: `docker info` and `podman info` failed")
    assert machine.calls("") == ["docker info"]

    machine.fake("bin/podman")
    machine.make(target)
    assert machine.calls("setup" if target == "e2e-kind" else "kind")


@pytest.mark.parametrize("info", ["  rootless", "    rootless: true"], ids=["Docker", "Podman"])
def test_a_rootless_engine_is_refused(machine, info):
    machine.fake("bin/docker", f"echo '{info}'")
    assert "is rootless, so its containers cannot load BPF programs" in machine.make("kind-up")


@pytest.mark.parametrize("program", ["kind", "kubectl", "helm"])
def test_a_missing_program_is_named_before_the_build(machine, program):
    (machine.folder / "bin" / program).unlink()
    assert machine.make("kind-up").startswith(f"{program}: not found on PATH")
    assert machine.calls("docker build") == []


def test_an_ordinary_user_gets_kinds_published_image_and_needs_no_setup(machine):
    assert machine.make("kind-up") == ""
    assert machine.calls("kind create") == [CREATE]
    assert "DEBIAN=bookworm --build-arg=JUNEAU_INTERPRETED=1" in machine.calls("docker build")[-1]
    assert machine.calls("setup") == []
    assert machine.calls("kubectl") == machine.calls("kubectl --context=kind-juneau ")


def test_variables_choose_engine_images_and_helm(machine):
    machine.fake("bin/podman", "echo '    rootless: false'")
    machine.fake("bin/other-helm")
    images = ("KIND_IMAGE=node:1", "JUNEAU_DEBIAN=13", "JUNEAU_INTERPRETED=0")
    assert machine.make("kind-up", "KIND_EXPERIMENTAL_PROVIDER=podman", "HELM=other-helm", *images) == ""
    assert machine.calls("kind create") == [f"{CREATE} --image=node:1"]
    assert "DEBIAN=trixie --build-arg=JUNEAU_INTERPRETED=0" in machine.calls("podman build")[-1]
    assert machine.calls("other-helm upgrade")


def test_without_a_registry_an_ordinary_user_is_told_which_image_is_missing(machine):
    machine.fake("bin/kind", KIND_WITHOUT_REGISTRY)
    assert "docker cannot pull kind's node image" in machine.make("kind-up")

    machine.fake("bin/docker", DOCKER_WITHOUT_REGISTRY)
    assert "docker cannot pull docker.io/library/debian:bookworm-slim" in machine.make("kind-up")
    assert machine.calls("setup") == []


def test_without_a_registry_root_on_debian_makes_all_images(machine):
    machine.fake("bin/id", "echo 0")
    machine.fake("bin/docker", DOCKER_WITHOUT_REGISTRY)
    machine.fake("bin/kind", KIND_WITHOUT_REGISTRY)
    for name in ("e2e/images", "e2e/kind/node-image", "scripts/image", "scripts/oci_archive.py"):
        machine.fake(name, "echo /cache/v1.tar")

    assert machine.make("kind-up") == ""
    assert machine.calls("docker build") == []
    assert machine.calls("kind create") == [CREATE, f"{CREATE} --image=localhost/juneau-node:v1"]


def test_another_failure_of_kind_is_not_blamed_on_the_registry(machine):
    machine.fake("bin/kind", "exit 1")
    assert "kind cannot create the cluster" in machine.make("kind-up")
