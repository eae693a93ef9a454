"""The field and the kind of docs/design/extending.md work, if a copy of the source is changed as it says."""

import re
import shutil
import sys
import textwrap

import pytest

from tests.docs.doc_blocks import ROOT
from tests.lab.labcli import TWO_VPCS, pod
from tests.manifests.manifest_text import ours
from tests.timing.waiting import wait_until

pytestmark = [pytest.mark.root, pytest.mark.slow, pytest.mark.interpreted]

PAGE = (ROOT / "docs/design/extending.md").read_text().partition("## A route type")[0]
CONNECT = "import socket, sys; socket.create_connection(('10.80.0.11', sys.argv[1]), timeout=1)"


def blocks(language):
    return map(textwrap.dedent, re.findall(rf"```{language}\n(.*?)^ *```", PAGE, re.M | re.S))


def apply_page(source):
    for text in blocks("python"):
        name = text.splitlines()[0].removeprefix("# ")
        (source / name).write_text(text)

    for hunk in re.split(r"^--- ", "".join(blocks("diff")), flags=re.M)[1:]:
        name, *lines = hunk.splitlines()
        old = "".join(f"\n{line[1:]}" for line in lines if not line.startswith("+"))
        new = "".join(f"\n{line[1:]}" for line in lines if not line.startswith("-"))
        text = (source / name).read_text()
        assert text.count(old) == 1, f"update extending.md: {name} does not have this exactly once:{old}"
        (source / name).write_text(text.replace(old, new))


def arrives(lab, vpc, port):
    """Nothing listens in the server's Pod, so its kernel refuses each SYN that arrives."""
    error = lab.in_pod(f"{vpc}-client", sys.executable, "-c", CONNECT, str(port)).stderr
    assert "Connection refused" in error or "timed out" in error
    return "Connection refused" in error


def test_the_field_and_the_kind_drop_packets_of_their_vpc_only(lab, tmp_path):
    source = tmp_path / "source"
    for folder in ("juneau", "bpf", "tests/packetplane/bpf"):
        shutil.copytree(ROOT / folder, source / folder)
    apply_page(source)
    lab.env["PYTHONPATH"] = str(source)

    manifests = TWO_VPCS
    for vpc in ("blue", "green"):
        manifests += pod(f"{vpc}-client", vpc, "10.80.0.10") + pod(f"{vpc}-server", vpc, "10.80.0.11")
    lab.up(manifests)
    assert arrives(lab, "green", 25)

    lab.ok("apply", "-f", lab.write(ours("Vpc", "green", "{blockSmtp: true}")))
    wait_until(lambda: not arrives(lab, "green", 25))
    assert arrives(lab, "green", 80)
    assert arrives(lab, "blue", 25)

    lab.ok("apply", "-f", lab.write(ours("Quarantine", "blue", "{subnet: blue}")))
    wait_until(lambda: not arrives(lab, "blue", 80))
    assert arrives(lab, "green", 80)
