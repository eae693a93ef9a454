"""What the open connections of a revoked Pod learn. They all read the identity from the Pod's path."""

from dataclasses import astuple
from types import SimpleNamespace

import pytest

from juneau.model.pod_identity import PodIdentity, RevokedPod
from juneau.worker_protocol.pod_identities import PodIdentities

CLIENT = PodIdentity("shop", "client", "uid-1", "default", "node1")
REVOKED = RevokedPod(*astuple(CLIENT))
OTHER = PodIdentity("bank", "client", "uid-2", "default", "node1")


def new_path():
    return SimpleNamespace(pod=None, nic=SimpleNamespace(ifindex=7))


def test_a_path_loses_its_identity_until_access_is_given_back():
    path = new_path()
    identities = PodIdentities({7: path}.get)
    identities.set(7, CLIENT)

    identities.update(REVOKED)
    assert path.pod is None
    assert identities.by_ifindex[7].name == "client"  # for the flow log

    identities.update(CLIENT)
    assert path.pod == CLIENT


@pytest.mark.parametrize(("first", "kept"), [(CLIENT, CLIENT), (REVOKED, None)])
def test_the_next_pod_of_an_interface_gives_its_identity_only_to_a_new_path(first, kept):
    paths = {7: new_path()}
    identities = PodIdentities(paths.get)
    identities.set(7, first)
    identities.set(7, None)

    identities.set(7, OTHER)
    assert paths[7].pod == kept

    paths[7] = new_path()
    identities.copy_to_path(7)
    assert paths[7].pod == OTHER
