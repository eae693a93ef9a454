"""A mutated Pod is admitted again: the result is the same as without juneau, or there is a warning."""

from __future__ import annotations

import json
from copy import deepcopy

import pytest
from hypothesis import given
from hypothesis import strategies as st

from juneau.model import probe_ports
from tests.control.pod_webhooks import OFF, Webhooks
from tests.control.readmitted_pods import PROBE_PORTS, SUBNET

WEBHOOKS = Webhooks()


def some(*items):
    return st.lists(st.sampled_from(items), min_size=1, max_size=2, unique_by=str)


def container(name):
    port = st.sampled_from([8080, 9090, "http"])
    return st.fixed_dictionaries(
        {"name": st.just(name), "ports": st.just([{"name": "http", "containerPort": 8080}])},
        optional={
            "env": some(*({"name": each, "value": "own"} for each in ("A", "http_proxy", "NO_PROXY"))),
            "volumeMounts": some(
                *({"name": "own", "mountPath": p} for p in ("/data", "/etc", "/etc/chrony/"))
            ),
            "readinessProbe": port.map(lambda port: {"httpGet": {"port": port}}),
            "lifecycle": port.map(lambda port: {"preStop": {"httpGet": {"port": port}}}),
        },
    )


DNS = st.fixed_dictionaries(
    {},
    optional={
        "nameservers": some("9.9.9.9", "1.1.1.1"),
        "searches": some("corp.test", "svc.cluster.local"),
        "options": some({"name": "ndots", "value": "2"}, {"name": "edns0"}),
    },
)
PODS = st.fixed_dictionaries(
    {"containers": st.tuples(container("web"), container("log")).map(list)},
    optional={
        "initContainers": container("setup").map(lambda each: [each]),
        "volumes": st.just([{"name": "own", "configMap": {"name": "own"}}]),
        "dnsPolicy": st.sampled_from(["ClusterFirst", "Default"]),
        "dnsConfig": DNS,
    },
).map(
    lambda spec: {
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {"name": "p", "namespace": "shop-a"},
        "spec": spec,
    }
)


def containers(pod):
    return [*pod["spec"].get("initContainers", []), *pod["spec"]["containers"]]


def effect(pod):
    """Return what matters to the programs in a Pod."""
    own = probe_ports.read(pod["metadata"].get("annotations", {}).get(PROBE_PORTS, ""))
    found = {field: pod["spec"].get(field) or None for field in ("dnsPolicy", "dnsConfig")}
    found["volumes"] = sorted(each["name"] for each in pod["spec"].get("volumes", []))
    for each in containers(pod):
        calls = filter(None, (each.get("readinessProbe"), each.get("lifecycle", {}).get("preStop")))
        ports = (call["httpGet"]["port"] for call in calls)
        found[each["name"]] = (
            {variable["name"]: variable["value"] for variable in each.get("env", [])},
            {mount["mountPath"]: mount["name"] for mount in each.get("volumeMounts", [])},
            each.get("command"),
            [own.get(port, 8080 if port == "http" else port) for port in ports],
        )
    return found


def patched(live, manifest, key=""):
    """Merge as `kubectl apply` does: some lists by a key of their items, others as a whole."""
    by = {"containers": "name", "initContainers": "name", "env": "name", "volumes": "name"}
    by |= {"volumeMounts": "mountPath"}
    if isinstance(manifest, dict) and isinstance(live, dict):
        return live | {name: patched(live.get(name), value, name) for name, value in manifest.items()}
    if key not in by or live is None:
        return manifest
    known = {item[by[key]]: item for item in live}
    merged = [patched(known.pop(item[by[key]], None), item) for item in manifest]
    return merged + list(known.values())  # the worst order: juneau's items come last


@given(PODS)
def test_what_the_author_wrote_stays(pod):
    live, warnings = WEBHOOKS.ask(pod)
    assert not warnings
    assert WEBHOOKS.ask(live, mutates=False) == (live, [])
    before, after = effect(pod), effect(live)
    for name in (each["name"] for each in containers(pod)):
        (env, mounts, _, ports), (new_env, new_mounts, _, new_ports) = before[name], after[name]
        assert (env.items() <= new_env.items(), mounts.items() <= new_mounts.items()) == (True, True)
        assert len({each.lower() for each in new_env}) == len(new_env), "none wins over another spelling"
        assert (new_mounts.get("/etc/chrony") is None) == bool({"/etc", "/etc/chrony/"} & mounts.keys())
        assert new_ports == ports
    if pod["spec"].get("dnsPolicy") != "Default":
        own = [each for each in pod["spec"].get("dnsConfig", {}).get("searches", []) if each == "corp.test"]
        cluster = ["shop-a.svc.cluster.local", "svc.cluster.local", "cluster.local"]
        assert after["dnsConfig"]["searches"] == cluster + own


@given(PODS, st.booleans(), st.sampled_from([WEBHOOKS, Webhooks(OFF)]))
def test_the_same_manifest_changes_nothing(pod, replaces, later):
    """Also if the Vpc's settings have changed since."""
    live, _ = WEBHOOKS.ask(pod)
    assert later.ask(pod if replaces else patched(live, pod), live) == (live, [])


@given(PODS, st.sampled_from(["image", "searches", "env"]))
def test_a_changed_manifest_is_left_to_the_api_server(pod, what):
    live, _ = WEBHOOKS.ask(pod)
    change = {
        "image": {"containers": [{"name": "web", "image": "new"}, {"name": "log"}]},
        "searches": {"dnsConfig": {"searches": ["new"]}},
        "env": {"containers": [{"name": "web", "env": [{"name": "B", "value": "new"}]}, {"name": "log"}]},
    }[what]
    again, _ = WEBHOOKS.ask(patched(patched(live, pod), {"spec": change}), live)
    assert '"new"' in json.dumps(again)
    if what == "image":
        assert again == patched(live, {"spec": change}), "the only change that Kubernetes allows"


@given(
    PODS,
    st.sampled_from(["shop-a", "bank-a", "shop-b", "shop-c", "plain"]),
    st.sampled_from(["all", "no Subnet", "none"]),
)
def test_a_copy_is_like_a_new_pod_or_gets_a_warning(pod, place, annotations):
    live, _ = WEBHOOKS.ask(pod)
    kept = {"all": live["metadata"]["annotations"], "none": {}}.get(annotations)
    if kept is None:
        kept = {key: value for key, value in live["metadata"]["annotations"].items() if key != SUBNET}
    copy, warnings = WEBHOOKS.ask(live | {"metadata": {"name": "q", "namespace": place, "annotations": kept}})
    named = {key: value for key, value in kept.items() if key == SUBNET}
    new, _ = WEBHOOKS.ask(pod | {"metadata": {"name": "q", "namespace": place, "annotations": named}})
    assert bool(warnings) == (effect(copy) != effect(new))


def debug_copy(live, *, probes=True, init_containers=True):
    """Return what `kubectl debug --copy-to` creates. It always keeps hooks."""
    spec = deepcopy(live["spec"])
    for each in () if probes else spec["containers"]:
        each.pop("readinessProbe", None)
    if not init_containers:
        spec.pop("initContainers", None)
    spec["containers"].append({"name": "debugger", "ports": []})
    return live | {"metadata": {"name": "copy", "namespace": live["metadata"]["namespace"]}, "spec": spec}


@given(PODS, st.booleans(), st.booleans())
def test_a_debug_copy_is_like_a_copy_of_the_manifest(pod, probes, init_containers):
    live, _ = WEBHOOKS.ask(pod)
    webhooks, kept = Webhooks(running=[live]), {"probes": probes, "init_containers": init_containers}
    copy, warnings = webhooks.ask(debug_copy(live, **kept))
    assert (effect(copy), warnings) == (effect(WEBHOOKS.ask(debug_copy(pod, **kept))[0]), [])
    assert webhooks.ask(copy) == webhooks.ask(copy, mutates=False) == (copy, [])


def probed(name, port, *, place="shop-a", volume="token", image="web"):
    """Return a running Pod. All of them have the same probe port."""
    web = {"name": "web", "image": image, "readinessProbe": {"httpGet": {"port": port}}}
    spec = {"containers": [web], "volumes": [{"name": volume}]}
    metadata = {"name": name, "namespace": place}
    return WEBHOOKS.ask({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec})[0]


@pytest.mark.parametrize(
    ("other", "has_original", "is_restored"),
    [
        ({"port": 8080}, True, True),
        ({"port": 9090, "volume": "other"}, True, True),
        ({"port": 9090, "image": "other"}, True, True),
        ({"port": 9090}, True, False),
        ({"port": 9090, "volume": "other"}, False, False),
        ({"port": 8080, "place": "bank-a"}, False, False),
    ],
    ids=["replica", "other volume", "other image", "ambiguous", "original deleted", "other namespace"],
)
def test_a_copy_gets_the_ports_of_its_original_or_a_warning(other, has_original, is_restored):
    live = probed("p", 8080)
    copy, warnings = Webhooks(running=[probed("q", **other), *[live] * has_original]).ask(debug_copy(live))
    assert (effect(copy)["web"][3] == [8080]) == is_restored
    assert ["juneau chose for another Pod" in each for each in warnings] == [True] * (not is_restored)


@pytest.mark.parametrize("has_owner", [False, True], ids=["declared port", "replica of a workload"])
def test_a_port_in_the_range_of_probe_ports_may_be_the_applications(has_owner):
    live = probed("p", 8080)
    pod, port = debug_copy(live), probe_ports.ports_of(7)[0]
    if has_owner:
        owner = {"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": "web", "uid": "1", "controller": True}
        pod["metadata"]["ownerReferences"] = [owner]
    else:
        pod["spec"]["containers"][0]["ports"] = [{"containerPort": port}]
    assert effect(Webhooks(running=[live]).ask(pod)[0])["web"][3] == [port]


@given(PODS, container("mesh"), st.sampled_from(["containers", "initContainers"]))
def test_a_container_of_another_webhook_gets_the_same(pod, added, field):
    def extended(pod):
        return pod | {"spec": pod["spec"] | {field: [added, *pod["spec"].get(field, [])]}}

    first, _ = WEBHOOKS.ask(pod)
    first["spec"]["initContainers"][0]["image"] = "mirror/busybox"
    again, warnings = WEBHOOKS.ask(extended(first))
    assert (effect(again), warnings) == (effect(WEBHOOKS.ask(extended(pod))[0]), [])
    assert again["spec"]["initContainers"][0]["image"] == "mirror/busybox", "the files are written first"
    assert WEBHOOKS.ask(again) == (again, [])


def test_a_pod_that_a_later_webhook_puts_into_a_subnet_gets_a_warning():
    metadata = {"name": "p", "namespace": "plain", "annotations": {SUBNET: "a"}}
    pod = {"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": {"containers": [{"name": "web"}]}}
    (warning,) = WEBHOOKS.ask(pod, mutates=False)[1]
    assert "it lacks DNS settings" in warning


def test_variables_that_override_env_from_get_a_warning():
    spec = {"containers": [{"name": "web", "envFrom": [{"configMapRef": {"name": "own"}}]}]}
    pod = {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "p", "namespace": "shop-a"}, "spec": spec}
    (warning,) = WEBHOOKS.ask(pod)[1]
    assert "juneau sets http_proxy, no_proxy, which takes precedence over envFrom" in warning
