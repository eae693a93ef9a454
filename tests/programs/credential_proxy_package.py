"""Installs packages/credential-proxy into a folder, as pip would, but without an index for its build."""

import shutil
import sys
import tomllib

from tests.docs.doc_blocks import ROOT
from tests.stand_ins.installed_package import distribution, write_files

SOURCE = ROOT / "packages/credential-proxy"
GUIDE = "docs/operate/credential-proxy.md"
PROJECT = tomllib.loads((SOURCE / "pyproject.toml").read_text())["project"]


def install(site, version=PROJECT["version"], source=SOURCE):
    """Put the package into the folder `site`, and its command into `site/bin`."""
    module = PROJECT["name"].replace("-", "_")
    shutil.copytree(source / module, site / module, ignore=shutil.ignore_patterns("__pycache__"))

    write_files(site, distribution(PROJECT["name"], version, **PROJECT["entry-points"]["juneau.services"]))

    (site / "bin").mkdir()
    for name, target in PROJECT["scripts"].items():
        code = f"import pkgutil, sys\nsys.path.insert(0, {str(site)!r})\npkgutil.resolve_name({target!r})()\n"
        (site / "bin" / name).write_text(f"#!{sys.executable}\n{code}")
        (site / "bin" / name).chmod(0o755)
