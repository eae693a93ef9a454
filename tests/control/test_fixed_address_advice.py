"""A Pod whose fixed address is taken gets the advice that fits its workload."""

import pytest

from tests.control.admission_kit import existing, refusal
from tests.manifests.manifest_text import subnet, vpc


def replica(name, deployment, revision):
    owner = f"name: {deployment}-{revision}, uid: {deployment}{revision}, controller: true"
    return f"""
apiVersion: v1
kind: Pod
metadata:
  name: {name}
  labels: {{pod-template-hash: {revision}}}
  annotations: {{juneau.loutres.me/subnet: a, juneau.loutres.me/address: 10.80.0.50}}
  ownerReferences: [{{apiVersion: apps/v1, kind: ReplicaSet, {owner}}}]
"""


@pytest.mark.parametrize(
    ("deployment", "revision", "advice"),
    [
        ("web", "new", "give Deployment web strategy.type: Recreate, or maxSurge: 0"),
        ("web", "old", "only one Pod of ReplicaSet web-old can have it"),
        ("other", "new", "choose another, or leave it out"),
    ],
)
def test_the_advice_for_a_taken_address(deployment, revision, advice):
    objects = existing(vpc("blue"), subnet("a", "blue"), replica("first", "web", "old"))
    assert advice in refusal(objects, replica("second", deployment, revision))


def test_the_advice_does_not_reveal_a_workload_of_another_namespace():
    holder = replica("first", "web", "old").replace("  labels:", "  namespace: other\n  labels:")
    said = refusal(existing(vpc("blue"), subnet("a", "blue"), holder), replica("second", "web", "new"))
    assert "taken by a Pod of another namespace (choose another, or leave it out" in said
