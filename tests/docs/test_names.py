"""What the manual names exists, and each of its pages is in an index."""

from __future__ import annotations

import re
from functools import cache

from juneau.control.controllers.metrics import ControllerMetrics
from juneau.node.observe.counter_help import PLANE, SERVICE, STACK, explain
from juneau.worker.load import own_services
from scripts.promises import user_docs
from tests.docs.doc_blocks import ROOT, anchors

PAGES = [ROOT / name for name in ("README.md", "SECURITY.md", "CONTRIBUTING.md", "bench/README.md")]
PAGES += [ROOT / "bench/tables.md", ROOT / "tests/README.md"]
PAGES += sorted((ROOT / "docs").rglob("*.md"))


def named(pattern: str) -> set[tuple[str, str]]:
    """Return each match with its page."""
    found = {(page.name, name) for page in PAGES for name in re.findall(pattern, page.read_text(), re.M)}
    assert found
    return found


@cache
def source() -> str:
    folders = ("juneau", "bench", "e2e", "tests/e2e", "tests/testing/packetdrill")
    return "".join(path.read_text() for folder in folders for path in (ROOT / folder).rglob("*.py"))


def test_files_exist():
    paths = named(r"`((?:juneau|bench|bpf|cni|deploy|docs|e2e|examples|scripts|tests)/[a-z0-9_/.-]*)`")
    assert {(page, path) for page, path in paths if not (ROOT / path).exists()} == set()


def test_targets_of_make_exist():
    targets = re.findall(r"^([\w-]+):", (ROOT / "Makefile").read_text(), re.M)
    assert {
        each for each in named(r"(?:`|^)make ([a-z0-9-]+)(?=`| +[#A-Z]|$)") if each[1] not in targets
    } == set()


def test_variables_exist():
    scripts = "".join(path.read_text() for path in (ROOT / "scripts").iterdir() if path.is_file())
    scripts += (ROOT / "e2e/kind/up").read_text()
    known = {*re.findall(r'"(JUNEAU_[A-Z_]+)"', source()), *re.findall(r"\$\{(JUNEAU_[A-Z_]+)", scripts)}
    assert {(page, name) for page, name in named(r"\bJUNEAU_[A-Z_]+") if name not in known} == set()


def test_metrics_of_the_controller_exist():
    """tests/lab/test_monitoring.py compares those of a node with a real scrape."""
    names = [name for name in user_docs.metrics() if name.startswith(("controller_", "addresses_"))]
    known = ControllerMetrics().text().decode() + source()  # only the leader has the others
    assert names
    assert [name for name in names if f"juneau_{name.removesuffix('_total')}" not in known] == []


def test_counters_exist():
    services = "|".join(service.name for service in own_services())
    counters = named(rf"`((?:bpf|rx|tx|tap|flows|maps|ip|{services})\.(?!py`|juneau\b)[a-z_.]+)`")
    assert {each for each in counters if not explain(each[1], {**PLANE, **STACK, **SERVICE})} == set()


def test_each_page_is_in_an_index():
    docs = ROOT / "docs"
    decisions = {*(docs / "decisions").glob("*.md")}
    api = {*(docs / "api").glob("*.md")}
    others = {*docs.rglob("*.md")} - decisions - api
    indexes = {"README.md": others, "decisions/README.md": decisions, "reference/python-api.md": api}
    for name, pages in indexes.items():
        index = docs / name
        links = re.findall(r"\(([\w./-]+\.md)[)#]", index.read_text())
        linked = {(index.parent / link).resolve() for link in links}
        assert pages - linked - {index} == set(), f"link them in {index}"


def test_the_decisions_are_listed_by_their_titles():
    folder = ROOT / "docs/decisions"
    listed = re.findall(r"^- \[(.*)\]\((.*)\)$", (folder / "README.md").read_text(), re.M)
    titles = [
        (page.read_text().splitlines()[0].removeprefix("# "), page.name) for page in folder.glob("0*.md")
    ]
    assert sorted(listed) == sorted(titles), "give each decision one line in docs/decisions/README.md"


def test_the_pages_that_messages_and_comments_name_exist():
    files = [*(ROOT / "juneau").rglob("*.py"), *(ROOT / "deploy").rglob("*.yaml"), ROOT / "Makefile"]
    links = {link for file in files for link in re.findall(r"docs/[\w/-]+\.md(?:#[\w-]+)?", file.read_text())}
    assert links
    for link in links:
        page, _, anchor = link.partition("#")
        assert (ROOT / page).exists(), link
        assert not anchor or anchor in anchors(ROOT / page), link


def test_the_decisions_that_comments_cite_exist():
    numbers = {page.name[:4] for page in (ROOT / "docs/decisions").glob("0*.md")}
    folders = ("juneau", "bench", "bpf", "cni", "deploy", "e2e", "scripts", "tests")
    suffixes = {".py", ".c", ".h", ".yaml", ".tpl"}
    files = [path for folder in folders for path in (ROOT / folder).rglob("*") if path.suffix in suffixes]
    citation = re.compile(r"[Dd]ecisions?[\s#*/]+(0\d{3})(?: and (0\d{3}))?")
    cited = {
        (str(file.relative_to(ROOT)), number)
        for file in files
        for match in citation.findall(file.read_text())
        for number in match
        if number
    }
    assert cited
    assert {(file, number) for file, number in cited if number not in numbers} == set()
