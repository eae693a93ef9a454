"""The CNI plugin: which Pods go to the daemon, and that delegation is transparent for the other plugins."""

from __future__ import annotations

import json
from dataclasses import replace

import pytest

from tests.cni.fake_node import ANNOTATIONS, CONTAINER, NETWORK, FakeNode

BRIDGE, PORTMAP = NETWORK["plugins"]
SAME = {"name": "cluster", "cniVersion": "1.0.0"}
IN_VPC = {"juneau.loutres.me/subnet": "blue"}


@pytest.mark.parametrize("annotations", [None, {}, {"juneau.loutres.me/subnet": "default"}, {"nul": "a\0b"}])
def test_an_ordinary_pod_is_delegated_to_the_cluster_networks_plugins(
    node: FakeNode, annotations: dict[str, str] | None
):
    node.prints("bridge", '{"ips": [{"address": "10.244.0.7/24"}]}')
    node.prints("portmap", '{ "anything":  1.0 }\n')
    done = node.call("ADD", annotations)
    assert (done.returncode, done.stdout) == (0, '{ "anything":  1.0 }\n')
    assert done.stderr == "bridge was here\nportmap was here\n"
    assert node.called() == ["bridge", "portmap"]
    assert node.input("bridge") == BRIDGE | SAME
    previous = {"ips": [{"address": "10.244.0.7/24"}], "cniVersion": "1.0.0"}
    runtime = {} if annotations is None else {"runtimeConfig": {"portMappings": [{"hostPort": 80}]}}
    assert node.input("portmap") == PORTMAP | SAME | {"prevResult": previous} | runtime


def test_an_ordinary_pod_is_disconnected_in_reverse_order(node: FakeNode):
    done = node.call("DEL", {}, prevResult={"cniVersion": "1.0.0"})
    assert (done.returncode, done.stdout) == (0, "")
    assert node.called() == ["portmap", "bridge"]
    assert node.input("bridge") == BRIDGE | SAME | {"prevResult": {"cniVersion": "1.0.0"}}


def test_a_plugins_error_is_passed_on_unchanged(node: FakeNode):
    node.prints("bridge", '{"code": 100,  "msg": "no bridge"}', status=3)
    done = node.call("ADD")
    assert (done.returncode, done.stdout) == (3, '{"code": 100,  "msg": "no bridge"}')
    assert done.stderr == "bridge was here\n"
    assert node.called() == ["bridge"]


def test_status_is_that_of_the_cluster_networks_plugins(node: FakeNode):
    """juneau's daemon does not run here."""
    assert node.call("STATUS").returncode == 0
    node.prints("portmap", '{"code": 50, "msg": "not ready"}', status=1)
    done = node.call("STATUS")
    assert (done.returncode, done.stdout) == (1, '{"code": 50, "msg": "not ready"}')


def test_gc_passes_on_which_containers_exist(node: FakeNode):
    valid = [{"containerID": CONTAINER, "ifname": "eth0"}]
    node.call("GC", **{"cni.dev/valid-attachments": valid, "cni.dev/attachments": valid})
    assert node.input("bridge")["cni.dev/valid-attachments"] == valid
    assert node.input("portmap")["cni.dev/attachments"] == valid


def test_recursive_delegation_is_bounded(node: FakeNode):
    """As Multus, if it takes the first configuration."""
    (node.directory / "bridge").write_text(
        f"#!/bin/sh\necho again >> {node.directory}/calls\nexec {node.program}"
    )
    own = {"plugins": [BRIDGE]}
    for _ in range(6):
        own = {"plugins": [BRIDGE | own]}
    done = node.call("ADD", **own)
    assert done.returncode == 1
    message = "juneau-cni calls itself through bridge (name the cluster network's configuration there)"
    assert json.loads(done.stdout)["msg"] == message
    assert len(node.called()) == 3


def test_the_daemon_connects_a_pod_of_a_vpc(node: FakeNode):
    node.start_daemon('{"cniVersion": "1.0.0"}')
    done = node.call("ADD", IN_VPC, variables={"CNI_ARGS": "K8S_POD_NAME=p"})
    assert (done.returncode, done.stdout, node.called()) == (0, '{"cniVersion": "1.0.0"}', [])
    assert node.namespaces == [node.program.stat().st_ino]
    (request,) = node.requests
    assert request.pop("runtimeConfig") == {"portMappings": [{"hostPort": 80}], "mac": "02:00:00:00:00:01"}
    assert request == {
        "CNI_COMMAND": "ADD",
        "CNI_CONTAINERID": CONTAINER,
        "CNI_NETNS": str(node.program),
        "CNI_IFNAME": "eth0",
        "CNI_ARGS": "K8S_POD_NAME=p",
        "cniVersion": "1.0.0",
    }


@pytest.mark.parametrize("command", ["DEL", "CHECK"])
def test_the_daemons_record_decides_who_handles_del_and_check(node: FakeNode, command: str):
    """The annotations do not matter: a runtime may leave them out here."""
    node.start_daemon("{}")
    (node.records / "another").touch()
    node.call(command, IN_VPC)
    assert (len(node.requests), len(node.called())) == (0, 2)
    (node.records / CONTAINER).touch()
    assert node.call(command).returncode == 0
    assert (len(node.requests), len(node.called())) == (1, 2)


def test_the_daemons_error(node: FakeNode):
    node.start_daemon('{"code": 11, "msg": "no address yet"}')
    done = node.call("ADD", IN_VPC)
    assert (done.returncode, done.stdout) == (1, '{"code": 11, "msg": "no address yet"}')


@pytest.mark.parametrize(
    ("daemon", "cause"),
    [
        ("away", "No such file or directory"),
        ("ends", "it exited before its response"),
        ("hangs", "no answer in time"),
    ],
)
def test_without_the_daemon_del_succeeds_and_add_fails_for_pods_of_vpcs(
    node: FakeNode, daemon: str, cause: str
):
    if daemon == "hangs":
        node.settings = replace(node.settings, timeout_s=-9)  # so the plugin waits for 1 s
    if daemon != "away":
        node.start_daemon("", hangs=daemon == "hangs")
    done = node.call("ADD", IN_VPC)
    error = json.loads(done.stdout)
    assert (done.returncode, error["code"], error["cniVersion"]) == (1, 11, "1.0.0")
    assert error["msg"] == f"ask juneau's node daemon at {node.settings.socket}: {cause}"
    (node.records / CONTAINER).touch()
    done = node.call("DEL")
    assert (done.returncode, done.stdout, node.called()) == (0, "", [])


def test_version(node: FakeNode):
    done = node.run("", CNI_COMMAND="VERSION")
    assert json.loads(done.stdout)["supportedVersions"][-1] == "1.1.0"


@pytest.mark.parametrize(
    ("text", "variables", "code", "message"),
    [
        ("", {}, 6, "read the configuration: "),
        ("[]", {}, 6, "read the configuration: not an object"),
        ("{}", {}, 7, "the configuration names no plugins"),
        ('{"plugins": [{}]}', {}, 7, "plugin type '': not the name of a file"),
        ('{"plugins": [{"type": "../sh"}]}', {}, 7, "plugin type '../sh': not the name of a file"),
        ('{"plugins": [{"type": "none"}]}', {}, 7, "plugin none: not found in /nonexistent:"),
        (
            '{"plugins": [{"type": "bridge"}, {"type": "portmap"}]}',
            {},
            6,
            "read the result of plugin bridge: ",
        ),
        ("{}", {"CNI_COMMAND": ""}, 4, "environment variable CNI_COMMAND: not set"),
        ("{}", {"CNI_COMMAND": "PLAY"}, 4, "CNI_COMMAND PLAY: unknown"),
        ("{}", {"CNI_COMMAND": "DEL", "CNI_CONTAINERID": "../x"}, 4, "CNI_CONTAINERID ../x: not the id"),
        ("{}", {"CNI_COMMAND": "DEL", "CNI_CONTAINERID": "/ä"}, 4, "CNI_CONTAINERID /??: not the id"),
        (
            json.dumps({"runtimeConfig": {ANNOTATIONS: IN_VPC}}),
            {"CNI_NETNS": "/nonexistent"},
            4,
            "open CNI_NETNS /nonexistent: No such file",
        ),
        (
            json.dumps({"socket": "x" * 200, "runtimeConfig": {ANNOTATIONS: IN_VPC}}),
            {},
            7,
            f"socket {'x' * 200}: the path is too long",
        ),
    ],
)
def test_bad_input(node: FakeNode, text: str, variables: dict[str, str], code: int, message: str):
    done = node.run(text, **({"CNI_COMMAND": "ADD"} | variables))
    error = json.loads(done.stdout)
    assert (done.returncode, error["code"], error["cniVersion"]) == (1, code, "1.1.0")
    assert error["msg"].startswith(message)
