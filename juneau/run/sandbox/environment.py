"""The caller's settings for terminal, locale and time zone, and the activated Python environment, which the
command keeps.

The command gets a copy of the terminal's description. `LOCPATH`, `LOCALE_ARCHIVE` and `TZDIR` are kept only
if the command can read what they name.
"""

from __future__ import annotations

import os
import re
import shlex
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final

from juneau.run.sandbox.paths import Paths, callers_home, links_in, read_regular

_TERMINAL: Final = (
    *("TERM", "TERM_PROGRAM", "TERM_PROGRAM_VERSION", "VTE_VERSION", "COLUMNS", "LINES"),
    *("COLORTERM", "COLORFGBG", "NO_COLOR", "FORCE_COLOR", "CLICOLOR", "CLICOLOR_FORCE"),
)
# Not every name with LC_, because people use that prefix to get any variable, even a secret, through ssh.
_LOCALE: Final = (
    *("LANG", "LANGUAGE", "LC_ALL", "LC_ADDRESS", "LC_COLLATE", "LC_CTYPE", "LC_IDENTIFICATION"),
    *("LC_MEASUREMENT", "LC_MESSAGES", "LC_MONETARY", "LC_NAME", "LC_NUMERIC", "LC_PAPER", "LC_TELEPHONE"),
    *("LC_TIME", "TZ"),
)
_SEARCH_PATHS: Final = ("LOCPATH", "LOCALE_ARCHIVE", "TZDIR")
_TERMINFO: Final = Path("/run/juneau/terminfo")
_TERMINFO_MAGIC: Final = (b"\x1a\x01", b"\x1e\x02")
"""The first bytes of a compiled description, with numbers of 16 and of 32 bits (term(5))."""
_LARGEST_TERMINFO: Final = 32_768


def kept_variables(paths: Paths) -> dict[str, str]:
    """Return the caller's variables that the command gets without --env. `paths` tells what it sees."""
    kept = {name: os.environ[name] for name in (*_TERMINAL, *_LOCALE) if name in os.environ}

    # Python sets this for itself in the C locale (PEP 538), so the caller may never have set it.
    if "LC_CTYPE" in kept and b"\0LC_CTYPE=" + os.environb[b"LC_CTYPE"] + b"\0" not in _initial_environment():
        del kept["LC_CTYPE"]

    for name in _SEARCH_PATHS:
        # These replace the system's directories, so an invisible one would be worse than none.
        visible = [each for each in os.environ.get(name, "").split(":") if _is_visible(each, paths)]
        if visible:
            kept[name] = ":".join(visible)
    return kept


def _initial_environment() -> bytes:
    try:
        return b"\0" + Path("/proc/self/environ").read_bytes()
    except OSError:
        return b""


def _is_visible(name: str, paths: Paths) -> bool:
    return os.path.isabs(name) and paths.shows(Path(name)) and paths.shows(Path(os.path.realpath(name)))


def own_terminfo(term: str, paths: Paths) -> tuple[dict[str, bytes], dict[str, str]]:
    """Return the files and the variables that describe the terminal `term` in the sandbox. Both are empty
    unless the caller has a description of its own, as terminals install it that are no system package.
    """
    given = os.environ.get("TERMINFO", "")
    if given.startswith(("hex:", "b64:")):  # ncurses also takes the description itself
        return {}, {"TERMINFO": given}
    if not re.fullmatch(r"\w[\w.+-]*", term, re.ASCII):
        return {}, {}
    if paths.access(_TERMINFO) is not None:  # the machine's /run is mounted there
        return {}, {}

    for path in _terminfo_candidates(term):
        content = read_regular(path, _LARGEST_TERMINFO)
        if content.startswith(_TERMINFO_MAGIC):  # the command of an earlier run may have linked to a secret
            files = {str(each): content for each in _terminfo_files(_TERMINFO, term)}
            return files, {"TERMINFO": str(_TERMINFO)}
    return {}, {}


def _terminfo_candidates(term: str) -> Iterator[Path]:
    """Yield the files in which ncurses looks for a description before it tries the system's directories."""
    directories = [os.environ.get("TERMINFO", ""), os.path.join(callers_home(), ".terminfo")]
    directories += os.environ.get("TERMINFO_DIRS", "").split(":")
    for directory in filter(None, directories):
        yield from _terminfo_files(Path(directory), term)


def _terminfo_files(directory: Path, term: str) -> tuple[Path, Path]:
    """Return the places of a description for Debian's ncurses, and for conda's, which writes hexadecimal."""
    return directory / term[0] / term, directory / f"{ord(term[0]):02x}" / term


def of_activated(paths: Paths, search_path: str) -> dict[str, str]:
    """Return the variables that keep the caller's virtual environment or conda environment active, if the
    command sees it. `search_path` is the command's PATH without it.
    """
    for variable, prefix in _activated():
        if paths.shows(prefix):
            return {variable: str(prefix), "PATH": f"{prefix}/bin:{search_path}"}
    return {}


def advice_on_activated(paths: Paths, command: Sequence[str]) -> tuple[list[str], list[str]]:
    """Return the warnings and the hints for an activated environment that the command cannot use.

    If the command line names a program of the environment, the advice is a warning, because the system's
    program would run in its place. Otherwise it is a hint, for the case that the command fails.
    """
    for _, prefix in _activated():
        needed = [prefix]
        python = prefix / "bin/python"
        installation = Path(os.path.realpath(python)).parent.parent
        if any(installation.glob("lib/python3*/os.py")):  # an earlier run's command may have set the link
            needed += [installation, *links_in(python)]
        missing = [each for each in needed if not paths.shows(each)]
        named = [str(each) for each in dict.fromkeys(missing) if set(missing).isdisjoint(each.parents)]
        if not named or not all(map(str.isprintable, named)):
            break
        options = " ".join(f"--allow-read {shlex.quote(each)}" for each in named)
        line = f"the command cannot use the activated Python environment (add {options})"
        words = re.findall(r"(?<![\w./-])\w[\w.-]*", " ".join(command))
        if any(os.path.lexists(prefix / "bin" / word) for word in words):
            return [line], []
        if prefix != Path(sys.prefix).resolve():  # otherwise it is probably active only for juneau
            return [], [line]
    return [], []


def _activated() -> list[tuple[str, Path]]:
    """Return a list with the variable and the real path of the activated environment, or an empty list."""
    for variable in ("VIRTUAL_ENV", "CONDA_PREFIX"):
        prefix = os.environ.get(variable, "")
        if os.path.isabs(prefix) and os.path.isdir(prefix) and f"{prefix}/bin" in os.get_exec_path():
            return [(variable, Path(os.path.realpath(prefix)))]
    return []
