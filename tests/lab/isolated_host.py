"""A lab in a network namespace that acts as its host.

Other tests change neither its rules nor its interface indexes, and no packet can leave it.
"""

from __future__ import annotations

import subprocess
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, TypeVar

from juneau.lab.network import namespaces
from juneau.node.networking.netns import run_inside
from juneau.node.sync import ingress_guard
from tests.lab.labcli import LabCli

T = TypeVar("T")


class IsolatedHost(LabCli):
    """Its commands run in the namespace."""

    @property
    def netns(self) -> str:
        return f"machine-{self.settings.name}"

    def inside(self, work: Callable[[], T]) -> T:
        return run_inside(namespaces.path(self.netns), work)

    def shell(self, script: str) -> str:
        return self.inside(lambda: subprocess.check_output(["sh", "-ec", script], text=True, timeout=60))

    def without_its_guard(self, ruleset: str) -> str:
        """Remove the lab's one table from a text of nft. Its only rule concerns only juneau's interfaces."""
        guard = (
            f"table inet {ingress_guard.rules(self.settings.plane).table.name} {{\n"
            "\tcounter bypassed {\n\t\tpackets 0 bytes 0\n\t}\n\n"
            "\tchain bypassed {\n"
            "\t\ttype filter hook prerouting priority -450; policy accept;\n"
            '\t\tiifgroup 6976878 counter name "bypassed" drop\n'
            "\t}\n}\n"
        )
        assert guard in ruleset
        return ruleset.replace(guard, "")

    def run(self, *args: str, **kwargs: Any) -> subprocess.CompletedProcess[str]:
        return self.inside(lambda: LabCli.run(self, *args, **kwargs))

    def up(self, text: str, *args: str) -> Any:
        return self.inside(lambda: LabCli.up(self, text, *args))

    def start(self, *args: str, **kwargs: Any) -> subprocess.Popen[str]:
        return self.inside(lambda: LabCli.start(self, *args, **kwargs))


@contextmanager
def isolated_host(folder: Path) -> Iterator[IsolatedHost]:
    lab = IsolatedHost(folder)
    namespaces.create(lab.netns)
    try:
        lab.shell("ip link set lo up")
        yield lab
    finally:
        lab.run("lab", "down")
        interfaces = lab.shell("ip -o link")
        namespaces.remove(lab.netns)
    assert lab.settings.plane.tap_name not in interfaces
    assert lab.leftovers() == []
