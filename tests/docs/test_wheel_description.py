"""The wheel's description, which PyPI shows, has no link or image that works only in the repository."""

import email
import os
import re
import shutil
import subprocess
import sys
import zipfile

import pytest
from markdown_it import MarkdownIt

from juneau import __version__
from tests.docs.doc_blocks import ROOT

pytestmark = pytest.mark.slow

SOURCE_URL = "https://github.example/owner/juneau"
CORNER_CASES = """
[A label
on two lines, with `code`](docs/README.md), [a section](#limits), and `handlers[0](reader)`.

```python
handlers[1](writer)
```
"""


def build_metadata(folder, source_url):
    """Build a wheel with the project's own metadata and README, but without its modules."""
    for name in ("LICENSE", "pyproject.toml", "juneau/__init__.py", "scripts/metadata_hook.py"):
        (folder / name).parent.mkdir(exist_ok=True)
        shutil.copy(ROOT / name, folder / name)
    for name in ("bpf", "examples/tally", "examples/tally-web"):
        shutil.copytree(ROOT / name, folder / name)
    (folder / "README.md").write_text((ROOT / "README.md").read_text() + CORNER_CASES)

    env = os.environ | {"JUNEAU_SOURCE_URL": source_url, "HATCH_BUILD_NO_HOOKS": "1"}  # no BPF programs
    subprocess.run(
        [sys.executable, "-m", "pip", "wheel", "-q", "--no-deps", "."], cwd=folder, env=env, check=True
    )
    [wheel] = folder.glob("*.whl")
    with zipfile.ZipFile(wheel) as archive:
        text = archive.read(f"juneau_net-{__version__}.dist-info/METADATA").decode()
    return email.message_from_string(text)


def addresses(markdown):
    return re.findall(r'(?:href|src)="([^"]*)"', MarkdownIt().enable("table").render(markdown))


def test_the_links_of_a_release_lead_to_the_files_of_its_tag(tmp_path):
    metadata = build_metadata(tmp_path, SOURCE_URL)
    found = addresses(metadata.get_payload())

    assert metadata["Description-Content-Type"] == "text/markdown"
    assert metadata["Project-URL"] == f"Source, {SOURCE_URL}"
    assert len(found) == len(addresses((tmp_path / "README.md").read_text()))
    assert [each for each in found if not each.startswith("https://")] == []
    assert f"{SOURCE_URL}/raw/v{__version__}/docs/images/two-vpcs.svg" in found
    assert f"{SOURCE_URL}/blob/v{__version__}/docs/README.md" in found
    assert f"{SOURCE_URL}/blob/v{__version__}/README.md#limits" in found


def test_without_the_repositorys_address_links_become_text(tmp_path):
    description = build_metadata(tmp_path, "").get_payload()

    assert [each for each in addresses(description) if not each.startswith("https://")] == []
    assert "A label\non two lines, with `code`, a section, and `handlers[0](reader)`." in description
    assert "handlers[1](writer)" in description
