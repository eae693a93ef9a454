"""Our packages are not on PyPI, so no command that we show may let pip look up their names there."""

import re
import tomllib

import pytest
from packaging.requirements import Requirement

from tests.docs.doc_blocks import ROOT

FOLDERS = ("bench", "deploy", "docs", "e2e", "examples", "juneau", "packages")
INSTALLER = re.compile(
    r"\b(?:pip3? (?:install|download|wheel)|pipx (?:install|run)|uv (?:add|tool install)|uvx) ([^`\n&;|]*)"
)
OUR_NAME = re.compile(r"juneau([-_.]net|[-_.]credential[-_.]proxy)?(\[.*\])? *([<>=!~].*)?", re.IGNORECASE)
CLONE = re.compile(r"\.(\[.*\])?")


def looks_up_our_name(arguments):
    # Not shlex, because the arguments may end with the quote of a message in Python's source.
    words = [word.strip("'\")") for word in re.findall(r"'[^']*'|\S+", arguments)]
    if "--no-index" in words:
        return False
    if any(OUR_NAME.fullmatch(word) for word in words):
        return True

    # The credential proxy depends on juneau-net, so the same command must give juneau's path.
    has_proxy = any(re.search("packages/credential-proxy|juneau_credential_proxy-", word) for word in words)
    has_juneau = any(CLONE.fullmatch(word) or "juneau_net-" in word for word in words)
    return has_proxy and not has_juneau and "--no-deps" not in words


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        ("juneau", True),
        ("--find-links dist juneau-net", True),
        ("'Juneau_Net[lab]>=0.11'", True),
        ("juneau-credential-proxy", True),
        ("./packages/credential-proxy openai", True),
        (". ./packages/credential-proxy", False),
        ("'juneau-net[lab] @ git+URL'", False),
        ("--no-index --find-links dist juneau-net", False),
    ],
)
def test_the_check_knows_which_commands_look_up_our_names(arguments, expected):
    assert looks_up_our_name(arguments) == expected


def test_no_command_in_a_page_or_a_message_looks_up_our_names():
    files = [*ROOT.glob("*.md"), ROOT / "Dockerfile", ROOT / "scripts/release.py"]
    for folder in FOLDERS:
        for pattern in ("*.md", "*.py", "*.toml", "*.yaml", "Dockerfile"):
            files += (ROOT / folder).rglob(pattern)

    commands = []
    for file in files:
        text = file.read_text()
        if "pip" in text or "uv" in text:  # much faster than the regular expression
            commands += [(str(file.relative_to(ROOT)), found) for found in INSTALLER.findall(text)]

    assert ("README.md", ".") in commands
    assert [(name, arguments) for name, arguments in commands if looks_up_our_name(arguments)] == []


@pytest.mark.parametrize(
    "project", sorted(ROOT.glob("examples/*/pyproject.toml")), ids=lambda path: path.parent.name
)
def test_an_example_package_does_not_depend_on_our_names(project):
    """`juneau new-service` copies two of them, and the guides install its result with `pip install -e .`."""
    requirements = tomllib.loads(project.read_text())["project"].get("dependencies", [])
    assert [each for each in requirements if OUR_NAME.fullmatch(Requirement(each).name)] == []
