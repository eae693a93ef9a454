"""The variables and files that a Pod gets."""

from __future__ import annotations

from ipaddress import IPv4Address

import pytest

from juneau.control import manifest_reader
from juneau.control.api.graph.object_index import Objects
from juneau.lab.pods.env_and_files import InvalidReference, VolumeFile, expand
from juneau.lab.pods.launch_plan import PodPlan, make_plan
from tests.manifests.workload_text import manifest, pod_spec

SOURCES = (
    manifest("ConfigMap", "c", data={"A": "1", "B": "$(A)"}, binaryData={"zero": "AA=="})
    + manifest("ConfigMap", "plain", data={"A": "1", "B": "$(A)"})
    + manifest("Secret", "s", data={"A": "b2xk", "key": "c2VzYW1l\n"}, stringData={"A": "2"})
    + manifest("Service", "my-db", spec={"clusterIP": "10.96.0.7", "ports": [{"name": "sql", "port": 5432}]})
)


def plan(spec: dict) -> PodPlan:
    objects = Objects()
    *sources, pod = (
        each.resource for each in manifest_reader.parse(SOURCES + manifest("Pod", "p", spec=spec))
    )
    for source in sources:
        objects.put(source)
    return make_plan(
        pod.with_metadata(labels={"a": "b"}), "t", IPv4Address("10.96.0.10"), objects, "10.80.0.9"
    )


def variables(**container: object) -> dict[str, str]:
    return dict(plan(pod_spec(spec={"enableServiceLinks": False}, **container)).containers[0].env)


@pytest.mark.parametrize(
    ("text", "result"),
    [
        ("--port=$(A)$(A)", "--port=11"),
        ("$(NONE) $(date +%s) $A ${A} $", "$(NONE) $(date +%s) $A ${A} $"),
        ("$$(A) $$$(A) $$", "$(A) $1 $"),
        ("$(B)", "$(A)"),
        ("$(x $(A))", "$(x $(A))"),
        ("$(A $$", "$(A $"),
    ],
)
def test_references_are_replaced_as_kubernetes_does(text: str, result: str):
    assert expand(text, {"A": "1", "B": "$(A)"}) == result


def test_later_variables_win_and_see_earlier_ones():
    sources = [
        {"configMapRef": {"name": "plain"}},
        {"secretRef": {"name": "s"}, "prefix": "S_"},
        {"secretRef": {"name": "none", "optional": True}},
    ]
    env = [{"name": "A", "value": "$(A)$(S_A)$(Z)"}, {"name": "Z", "value": "z"}]
    assert variables(envFrom=sources, env=env) == {
        "A": "12$(Z)",
        "B": "$(A)",
        "S_A": "2",
        "S_key": "sesame",
        "Z": "z",
    }


@pytest.mark.parametrize(
    ("source", "value"),
    [
        ({"secretKeyRef": {"name": "s", "key": "key"}}, "sesame"),
        ({"configMapKeyRef": {"name": "c", "key": "none", "optional": True}}, None),
        ({"fieldRef": {"fieldPath": "status.podIP"}}, "10.80.0.9"),
        ({"fieldRef": {"fieldPath": "metadata.labels['a']"}}, "b"),
        ({"resourceFieldRef": {"resource": "limits.cpu"}}, "2"),
        ({"resourceFieldRef": {"resource": "requests.memory", "divisor": "1Mi"}}, "1024"),
    ],
)
def test_variables_with_value_from(source: dict, value: str | None):
    resources = {"limits": {"cpu": "1500m", "memory": "1Gi"}}
    assert variables(env=[{"name": "X", "valueFrom": source}], resources=resources).get("X") == value


def test_commands_get_variables_but_the_log_does_not():
    found = plan(
        pod_spec(
            "x $(key)",
            args=["$(MY_DB_SERVICE_HOST):$(MY_DB_SERVICE_PORT_SQL)"],
            envFrom=[{"secretRef": {"name": "s"}}],
        )
    )
    assert found.containers[0].argv == ("sh", "-c", "x sesame", "10.96.0.7:5432")
    assert found.has_secrets
    assert "sesame" not in found.containers[0].shown


def test_files_of_volumes():
    own = {"items": [{"path": "labels", "fieldRef": {"fieldPath": "metadata.labels"}}]}
    secret = {"name": "s", "items": [{"key": "key", "path": "in/key", "mode": 0o400}]}
    volumes = [
        {"name": "one", "configMap": {"name": "c", "defaultMode": 0o755}},
        {"name": "two", "projected": {"sources": [{"secret": secret}, {"downwardAPI": own}]}},
        {"name": "unused", "secret": {"secretName": "none"}},
    ]
    mounts = [{"name": name, "mountPath": f"/{name}"} for name in ("one", "two")]
    found = plan(pod_spec(spec={"volumes": volumes}, volumeMounts=mounts))
    assert found.files == {
        "one": {
            "A": VolumeFile(b"1", 0o755),
            "B": VolumeFile(b"$(A)", 0o755),
            "zero": VolumeFile(b"\0", 0o755),
        },
        "two": {"in/key": VolumeFile(b"sesame", 0o400), "labels": VolumeFile(b'a="b"', 0o644)},
    }
    assert all(mount.read_only for mount in found.containers[0].mounts)


def test_an_unresolvable_reference_is_an_error():
    with pytest.raises(InvalidReference, match="variable zero has a zero byte"):
        variables(envFrom=[{"configMapRef": {"name": "c"}}])
    mount = {"name": "v", "mountPath": "/v", "subPathExpr": "$(UP)/x"}
    with pytest.raises(InvalidReference, match="not inside the volume"):
        plan(
            pod_spec(
                spec={"volumes": [{"name": "v"}]}, env=[{"name": "UP", "value": ".."}], volumeMounts=[mount]
            )
        )
