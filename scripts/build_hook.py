"""hatchling's build hook. Nothing is written to the checkout.

It puts the compiled BPF programs into the wheel, which needs bcc. Without that, the wheel has only
the sources, unless JUNEAU_REQUIRE_BPF is 1, as for a release: then the build fails.

If HATCH_BUILD_HOOK_ENABLE_CUSTOM is 1, it also compiles part of the package by mypyc; the wheel is for one
Python then. pyproject.toml says which modules, docs/decisions/0008-compiled.md why these.
"""

from __future__ import annotations

import os
import platform
import shlex
import shutil
import subprocess
import sys
import sysconfig
import tempfile
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface
from packaging.tags import sys_tags

GROUP = "juneau"
"""mypyc puts all modules into one library, `juneau__mypyc`, and a stub for each beside its source."""
DIRECT_CALLS = ("-fvisibility=hidden", "-fno-plt")
"""Otherwise all functions are exported, and gcc calls them through a table and inlines none."""
_BUILD_BPF = (
    "import pathlib, sys; from juneau.packetplane.bpf import loader; loader.build(pathlib.Path(sys.argv[1]))"
)


class CompileHook(BuildHookInterface):
    def dependencies(self) -> list[str]:
        if not _compiles_stack():
            return []
        # mypyc reads the types of what the compiled modules import, such as pydantic's models.
        return ["mypy>=2.4", "setuptools>=66", *self.metadata.core.dependencies]

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        if version == "editable":  # an editable install runs the sources, so nothing is compiled
            return
        self._folder = tempfile.TemporaryDirectory(prefix="juneau-compile-")
        build_data["force_include"].update(self._programs())
        if not _compiles_stack():
            return
        _require_compiler()
        built = _compiled(Path(self.root), self._modules(), Path(self._folder.name))
        build_data["pure_python"] = False
        build_data["tag"] = _tag()
        build_data["force_include"].update(built)

    def finalize(self, version: str, build_data: dict[str, Any], artifact_path: str) -> None:
        if version != "editable":
            self._folder.cleanup()

    def _programs(self) -> dict[str, str]:
        """Compile the BPF programs. Return a map from each built file to its path in the wheel."""
        built = Path(self._folder.name, f"{platform.machine()}.bpf")
        paths = os.pathsep.join(filter(None, (self.root, os.environ.get("PYTHONPATH"))))
        env = os.environ | {"PYTHONPATH": paths, "PYTHONDONTWRITEBYTECODE": "1"}
        command = [sys.executable, "-c", _BUILD_BPF, str(built)]
        done = subprocess.run(command, env=env, capture_output=True, text=True, check=False)
        if done.returncode == 0:
            return {str(built): f"juneau/packetplane/bpf/compiled/{built.name}"}
        if os.environ.get("JUNEAU_REQUIRE_BPF") == "1":
            raise RuntimeError(
                f"compile the BPF programs, which needs bcc and kernel headers:\n{done.stderr}"
            )
        self.app.display_warning("the BPF programs are not compiled: juneau will use the system's bcc")
        return {}

    def _modules(self) -> list[str]:
        """Sources, relative to the root."""
        root = Path(self.root)
        found = {path for pattern in self.config["modules"] for path in root.glob(pattern)}
        left = {root / name for name in self.config["interpreted"]}
        if missing := sorted(str(path) for path in left if not path.exists()):
            raise FileNotFoundError(f"pyproject.toml leaves out what is not there: {', '.join(missing)}")
        return sorted(str(path.relative_to(root)) for path in found - left if path.stat().st_size)


def _require_compiler() -> None:
    """Raise FileNotFoundError if the C compiler or Python's headers are missing, before mypyc's long run."""
    remedy = "on Debian: apt install gcc python3-dev"
    compiler = shlex.split(os.environ.get("CC") or sysconfig.get_config_var("CC") or "gcc")[0]
    if not shutil.which(compiler):
        raise FileNotFoundError(f"compile the stack: the C compiler {compiler} is missing ({remedy})")

    header = Path(sysconfig.get_path("include"), "Python.h")
    if not header.exists():
        raise FileNotFoundError(f"compile the stack: {header} is missing ({remedy})")


def _tag() -> str:
    """Return the tag of a compiled wheel, such as `cp311-cp311-manylinux_2_36_x86_64`.

    PyPI refuses the platform `linux_x86_64`, which hatchling would choose. The compiled modules link only
    to the C library, so they run wherever that is at least as new as on this machine (PEP 600).
    """
    tags = list(sys_tags())  # the most specific one first
    portable = (tag for tag in tags if not tag.platform.startswith("linux_"))
    best = next(portable)
    if best.platform == "any":  # a Linux with neither glibc nor musl
        best = tags[0]
    return str(best)


def _compiles_stack() -> bool:
    return os.environ.get("HATCH_BUILD_HOOK_ENABLE_CUSTOM") in ("1", "true")


def _compiled(root: Path, modules: list[str], folder: Path) -> dict[str, str]:
    """Compile the modules with mypyc. Return a map from each built file to its path in the wheel."""
    from mypyc.build import mypycify
    from setuptools import Distribution

    options = ["--config-file=pyproject.toml", f"--cache-dir={folder / 'mypy'}"]
    # Only a type error in a compiled module stops the build. The other modules import libraries that may be
    # missing here, or may have changed their annotations in a new version. `make check` checks those modules.
    options.append("--follow-imports=silent")

    before = Path.cwd()
    os.chdir(root)  # mypyc derives module names from paths relative to the working directory
    try:
        extensions = mypycify(
            [*options, *modules],
            opt_level="3",
            debug_level="0",
            target_dir=str(folder / "c"),
            group_name=GROUP,
        )
        for extension in extensions:
            extension.extra_compile_args = [*extension.extra_compile_args, *DIRECT_CALLS]
        command = Distribution({"name": "juneau", "ext_modules": extensions}).get_command_obj("build_ext")
        command.build_lib, command.build_temp = str(folder / "lib"), str(folder / "o")
        command.ensure_finalized()
        command.run()
    finally:
        os.chdir(before)
    lib = folder / "lib"
    return {str(path): str(path.relative_to(lib)) for path in lib.rglob("*.so")}
