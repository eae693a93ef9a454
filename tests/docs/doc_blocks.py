"""Code blocks of the documents, for tests that run them."""

from __future__ import annotations

import re
import secrets
from pathlib import Path

ROOT = Path(__file__).parents[2]
LAB = f"docs-{secrets.token_hex(4)}"
"""A name for labs that no other process uses."""


def block(page: str, marker: str, language: str) -> str:
    """The block of `language` that follows the comment `<!-- marker -->`."""
    text = (ROOT / page).read_text()
    found = re.search(rf"<!-- {re.escape(marker)} -->\n```{language}\n(.*?)^```", text, re.M | re.S)
    assert found is not None, f"{page}: no {language} block after <!-- {marker} -->"
    return found[1]


def page_of_install(marker: str) -> str:
    """Return the page with this step of juneau's installation, upgrade or removal."""
    install = "docs/operate/install.md"
    return install if f"<!-- {marker} -->" in (ROOT / install).read_text() else "docs/operate/upgrade.md"


def prose(page: Path) -> str:
    return re.sub(r"^```.*?^```", "", page.read_text(), flags=re.M | re.S)


def anchors(page: Path) -> list[str]:
    headings = re.findall(r"^#+ (.*)", prose(page), re.M)
    return [re.sub(r"[^\w -]", "", heading).lower().replace(" ", "-") for heading in headings]
