"""The list of sub-commands in `--help`: in sections, and with whole summaries."""

from __future__ import annotations

import sys
from collections.abc import Mapping, Sequence
from typing import Any, ClassVar

from typer.core import TyperGroup


class CommandGroup(TyperGroup):
    """A group whose help wraps a long summary, which Typer would cut at the end of the line."""

    sections: ClassVar[Mapping[str, Sequence[str]]] = {}
    """The commands below each heading, in their order. All others follow, below "Commands"."""

    # The arguments' classes are Click's or private ones of Typer, depending on Typer's version.
    def format_commands(self, ctx: Any, formatter: Any) -> None:
        summaries = {
            name: command.get_short_help_str(limit=sys.maxsize)
            for name, command in self.commands.items()
            if not command.hidden
        }
        name_width = max(map(len, summaries), default=0)  # aligns the summaries of all sections

        for heading, names in [*self.sections.items(), ("Commands", list(summaries))]:
            rows = [(name.ljust(name_width), summaries.pop(name)) for name in names if name in summaries]
            if rows:
                with formatter.section(heading):
                    formatter.write_dl(rows)
