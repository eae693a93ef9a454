"""A node that only audits NetworkPolicies."""

import shutil

import pytest

from tests.lab.browser import Browser, status_page
from tests.lab.labcli import TWO_VPCS, pod
from tests.timing.waiting import wait_until

pytestmark = pytest.mark.root

CLOSED = "---\n{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: closed}}\n"


def test_what_would_be_denied_passes_and_is_listed(lab, require):
    lab.up(
        TWO_VPCS + pod("a", "blue", "10.80.0.10") + pod("b", "blue", "10.80.0.11") + CLOSED,
        "--audit-policies",
    )
    lab.ok("lab", "exec", "a", "--", "ping", "-c1", "-W60", "10.80.0.11")
    [row] = lab.json("denials")
    assert (row["pod"], row["peer_pod"], row["policies"]) == ("default/b", "default/a", ["closed"])
    assert (row["dropped"], row["audited"]) == (0, 1)
    assert "NetworkPolicy closed would deny it" in lab.ok("trace", "--from", "a", "--to", "10.80.0.11")
    require("" if shutil.which("chromedriver") else "no chromedriver (Debian: chromium-driver)")
    with status_page(lab) as address, Browser() as browser:
        browser.get(address)
        [shown] = wait_until(lambda: browser.texts("#denials:not([hidden]) tbody tr"))
        assert shown.startswith("default/b blue from default/a icmp closed 0 1 ")
