"""Imitates a kernel that lacks a part of nftables."""

import os
import shutil

_SCRIPT = """#!/bin/sh
[ "$1" = -f ] || exec {nft} "$@"
rules=$(cat)
refused=$(echo "$rules" | grep -m1 -e '{pattern}') || {{ echo "$rules" | {nft} "$@"; exit; }}
printf 'Error: Could not process rule: No such file or directory\\n%s\\n' "$refused" >&2
exit 1
"""


def refuse(monkeypatch, folder, pattern):
    """Put an `nft` on the PATH that refuses each transaction with this pattern."""
    program = folder / "refusing" / "nft"
    program.parent.mkdir(exist_ok=True)
    program.write_text(_SCRIPT.format(nft=shutil.which("nft"), pattern=pattern))
    program.chmod(0o755)
    monkeypatch.setenv("PATH", str(program.parent), prepend=os.pathsep)
