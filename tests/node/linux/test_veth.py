"""Removing the host ends of Pods' interfaces."""

import socket

import pytest
from pyroute2 import IPRoute

from bench.netns import VethEnd, add_veth, ip, namespace
from juneau.lab.network import namespaces
from juneau.node.networking import veth
from juneau.node.networking.netns import run_inside

pytestmark = pytest.mark.root


@pytest.fixture
def host():
    """A namespace with the pairs a0 and a1, b0 and b1, c0 and c1, and d0 and d1."""
    with namespace("veth") as netns:
        for name in "abcd":
            add_veth(VethEnd(f"{name}0", netns), VethEnd(f"{name}1", netns), up=False)
        yield netns


def pairs_in(netns):
    interfaces = run_inside(namespaces.path(netns), socket.if_nameindex)
    return sorted(name for _, name in interfaces if name in ("a0", "b0", "c0", "d0"))


def test_only_the_named_interfaces_are_removed(host):
    ip(host, "link set b0 group 7")
    ip(host, "link set c0 group 7")
    assert veth.remove(["a0", "missing", "b0"], namespaces.path(host)) == ["a0", "b0"]
    assert pairs_in(host) == ["c0", "d0"]

    assert veth.remove(["a0"], namespaces.path(host)) == []
    assert pairs_in(host) == ["c0", "d0"]


@pytest.mark.parametrize("request_name", ["set", "del"])
def test_an_interface_may_vanish_meanwhile(host, monkeypatch, request_name):
    """The kernel deletes a Pod's interface by itself, some time after the Pod's namespace has ended."""

    class Late(IPRoute):
        def link(self, command, **options):
            if command == request_name:
                ip(host, "link del a1")
            return super().__getattr__("link")(command, **options)

    monkeypatch.setattr("pyroute2.IPRoute", Late)
    assert veth.remove(["a0"], namespaces.path(host)) == ["a0"]
    assert pairs_in(host) == ["b0", "c0", "d0"]
