"""The replicas of the webhook and the controller that cannot confine third-party packages, for `audit`."""

from __future__ import annotations

from collections.abc import Iterator

from juneau.cli.kubectl.cluster_client import SYSTEM, Cluster, Forbidden
from juneau.cli.kubectl.findings_report import UNSEEN, Fact
from juneau.describers import CONFIG_MAP, NO_LANDLOCK


def warnings(cluster: Cluster) -> Iterator[Fact]:
    try:
        config_maps = cluster.items("configmaps", f"--namespace={SYSTEM}")
    except Forbidden as error:
        yield UNSEEN, f"whether third-party packages are confined: {error}"
        return

    data_by_name = {each["metadata"]["name"]: each.get("data") or {} for each in config_maps}
    for part in ("controller", "webhook"):
        data = data_by_name.get(CONFIG_MAP.format(part), {})
        for pod in cluster.own_pods(f"juneau-{part}"):  # the ConfigMap also has Pods that are gone
            _, _, cause = data.get(NO_LANDLOCK + pod.name, "").partition(" ")
            if cause:
                text = (
                    f"third-party packages can read the token of {pod}, because it has no Landlock on node"
                    f" {pod.spec.node_name}: {cause} (enable it there, or set {part}.nodeSelector)"
                )
                yield "warning", text
