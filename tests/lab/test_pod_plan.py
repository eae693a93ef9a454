"""Names of the kernel objects of Pods, and their commands."""

from __future__ import annotations

from ipaddress import IPv4Address

import pytest
from hypothesis import given
from hypothesis import strategies as st

from juneau.control import manifest_reader
from juneau.control.api.resources import Pod
from juneau.lab.pods.env_and_files import InvalidReference
from juneau.lab.pods.launch_plan import PodPlan, make_plan, netns_prefix
from tests.manifests.manifest_text import pod


def plan(document: str, lab: str = "t") -> PodPlan:
    (found,) = manifest_reader.parse(document)
    assert isinstance(found.resource, Pod)
    return make_plan(found.resource, lab, IPv4Address("10.96.0.10"))


def test_command_and_args():
    spec = (
        "{containers: [{name: c, command: [a], args: [b], env: [{name: X, value: y}]}, {name: d, args: [z]}]}"
    )
    one, other = plan(pod("p", "a", spec=spec)).containers
    assert (one.argv, one.env) == (("a", "b"), (("X", "y"),))
    assert other.argv == (), "args without a command are for the entry point of an image"


def ids(of_pod, of_container=""):
    spec = (
        f"{{securityContext: {{{of_pod}}}, containers: [{{name: c, securityContext: {{{of_container}}}}}]}}"
    )
    user = plan(pod("p", "a", spec=spec)).containers[0].user
    return user and user[:2]


def test_the_user_of_a_container():
    assert (
        ids("")
        is ids("runAsUser: 7", "runAsUser: 0")
        is ids("runAsNonRoot: true", "runAsNonRoot: false")
        is None
    )
    assert ids("runAsUser: 7, runAsGroup: 8", "runAsUser: 9") == (9, 8)
    assert ids("runAsUser: 54321") == (54321, 65534)
    assert ids("runAsNonRoot: true", "runAsGroup: 0") == (65534, 0)
    with pytest.raises(InvalidReference, match="container c: runAsUser is 0, which runAsNonRoot forbids"):
        ids("runAsNonRoot: true", "runAsUser: 0")


def test_names_of_kernel_objects():
    planned = plan(pod("web.1", "a"))
    assert planned.netns == "juneau.t.default.web.1"
    assert planned.hostname == "web"
    assert planned.host_ifname != plan(pod("web.1", "a"), lab="u").host_ifname
    long = plan(pod("x" * 250, "a"))
    assert len(long.netns) < 255
    assert long.netns.startswith(netns_prefix("t"))


def test_where_interfaces_are():
    """Those of a Vpc's Pods are on this machine, those of ordinary Pods behind the bridge of the node."""
    assert (plan(pod("p", "a")).host_netns, plan(pod("p")).host_netns) == ("", "juneau.t.node")
    on_node = plan(pod("p", spec="{hostNetwork: true}"))
    assert (on_node.netns, on_node.host_ifname, on_node.on_node) == ("juneau.t.node", "", True)


NAMES = st.text("ab-", min_size=1, max_size=3).map(lambda s: f"x{s}x")


@given(st.lists(st.tuples(NAMES, NAMES), max_size=11, unique=True))
def test_names_are_unique(pods: list[tuple[str, str]]):
    made = [
        plan(pod(name, "a").replace("metadata: {", f"metadata: {{namespace: {namespace}, "))
        for namespace, name in pods
    ]
    assert len({p.netns for p in made}) == len({p.host_ifname for p in made}) == len(pods)
    assert all(len(p.host_ifname) <= 15 for p in made)
