"""Sphinx's configuration."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

from pygments.lexers.special import TextLexer
from sphinx.addnodes import pending_xref
from sphinx.application import Sphinx

from juneau import __version__

project = "juneau"
root_doc = "docs/README"
extensions = ["myst_parser", "sphinx.ext.autodoc"]
myst_heading_anchors = 6
smartquotes = False  # it would turn --flag into a dash

default_role = "literal"  # docstrings mark code with single backticks
add_module_names = False
autodoc_member_order = "bysource"
autodoc_default_options = {"exclude-members": "model_config, model_post_init, TestCase"}
python_use_unqualified_type_names = True
maximum_signature_line_length = 100
toc_object_entries = False  # each page would copy them for its navigation, which doubles the build time

html_theme = "furo"
html_title = f"juneau {__version__}"
html_static_path = ["manual.css"]
html_css_files = ["manual.css"]
html_search_scorer = str(Path(__file__).with_name("search_ranking.js"))
html_copy_source = False
html_show_copyright = False


def setup(app: Sphinx) -> None:
    app.add_lexer("gotemplate", TextLexer)
    app.connect("autodoc-process-docstring", _adapt_docstring)
    app.connect("autodoc-process-signature", _shorten_defaults)
    app.connect("doctree-read", _link_exact_names)


def _shorten_defaults(*event: Any) -> tuple[str, str] | None:
    """Replace a default value by `...` if its repr is not Python, or lists a whole class of settings."""
    *_, signature, returned = event
    if not signature:
        return None
    signature = re.sub(r"<\w(?:[^<>]|<\w+>)*>", "...", signature)
    return re.sub(r"(= ?[A-Z]\w+)\([^()]{60,}\)", r"\1(...)", signature), returned


def _link_exact_names(app: Sphinx, doctree: Any) -> None:
    """Otherwise Sphinx links a type such as `bytes` to anything of that name, in any class or module."""
    for reference in doctree.findall(pending_xref):
        if reference.get("refdomain") == "py":
            reference.attributes.pop("refspecific", None)


def _adapt_docstring(
    app: Sphinx, what: str, name: str, obj: object, options: object, lines: list[str]
) -> None:
    """Make code and tables in a docstring valid reStructuredText, and drop texts that Python has supplied."""
    text = "\n".join(lines)
    of_type = what == "data" and text.split() == (type(obj).__doc__ or "").split()
    if of_type or text.startswith("Alias for field number"):
        text = ""
    text = re.sub(r"([\w.]?)(`[^`]+`)(\w?)", lambda code: "\\ ".join(filter(None, code.groups())), text)
    text = re.sub(r"^\|", "    |", text, flags=re.MULTILINE)
    text = re.sub(r"^(\S.*\n\n)(?= {4})", r"\1::\n\n", text, flags=re.MULTILINE)
    lines[:] = text.split("\n")
