"""hatchling's metadata hook, which turns README.md into the wheel's description.

The README's links are relative, so they would be broken on PyPI. If JUNEAU_SOURCE_URL is the address of the
repository on GitHub, as in the release workflow, they lead to the files of the release's tag. Without that
variable, a link becomes plain text, and an image is left out.
"""

from __future__ import annotations

import os
import re
from functools import partial
from pathlib import Path
from typing import Any

from hatchling.metadata.plugin.interface import MetadataHookInterface

_CODE_OR_RELATIVE_LINK = re.compile(
    r"(?P<code>^```.*?^```|`[^`]+`)|(?P<image>!?)\[(?P<label>[^\]]*)\]\((?!\w+:)(?P<path>[^)]+)\)",
    re.MULTILINE | re.DOTALL,
)


class DescriptionHook(MetadataHookInterface):
    def update(self, metadata: dict[str, Any]) -> None:
        source_url = os.environ.get("JUNEAU_SOURCE_URL", "").rstrip("/")
        readme = Path(self.root, "README.md").read_text(encoding="utf-8")

        rewrite = partial(_rewrite, source_url=source_url, tag=f"v{metadata['version']}")
        metadata["readme"] = {
            "content-type": "text/markdown",
            "text": _CODE_OR_RELATIVE_LINK.sub(rewrite, readme),
        }
        metadata["urls"] = {"Source": source_url} if source_url else {}


def _rewrite(found: re.Match[str], source_url: str, tag: str) -> str:
    if found["code"]:
        return found["code"]  # code such as `handlers[0](reader)` only looks like a link

    label, path = found["label"], found["path"]
    if not source_url:
        return "" if found["image"] else label

    if found["image"]:
        return f"![{label}]({source_url}/raw/{tag}/{path})"
    if path.startswith("#"):
        path = f"README.md{path}"
    return f"[{label}]({source_url}/blob/{tag}/{path})"
