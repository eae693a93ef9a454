"""The first example of docs/operate/install.md."""

from __future__ import annotations

import pytest

from tests.e2e import images
from tests.e2e.doc_commands import follow

pytestmark = pytest.mark.cluster


def test_the_service_of_the_first_vpc_answers(juneau):
    images.tag_tools(juneau, images.PYTHON)
    printed = follow(juneau, "first vpc", "docs/operate/install.md")
    assert "Warning:" not in printed.partition("kubectl exec")[0]
    assert "Directory listing for /" in printed
    juneau.kubectl("delete", "pod/web", "service/web", "--now")
    juneau.kubectl("wait", "--for=delete", "networkinterface/web.eth0", "networkendpoint/web.eth0")
    juneau.kubectl("delete", "subnet/shop-web", "vpc/shop")
