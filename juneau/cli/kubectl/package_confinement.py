"""The replicas of the webhook and the controller that cannot confine third-party packages, for `audit`."""

from __future__ import annotations

from collections.abc import Iterator

from juneau.cli.kubectl.cluster_client import SYSTEM, Cluster, Forbidden
from juneau.cli.kubectl.findings_report import UNSEEN, Fact
from juneau.describers import CONFIG_MAP, NO_LANDLOCK


def confinement_warnings(cluster: Cluster) -> Iterator[Fact]:
    """Yield a warning for each Pod of the controller or the webhook that lacks Landlock, and so cannot keep
    third-party packages from its token. These Pods record that in a ConfigMap.
    """
    try:
        config_maps = cluster.items("configmaps", f"--namespace={SYSTEM}")
    except Forbidden as error:
        yield UNSEEN, f"whether third-party packages are confined: {error}"
        return

    data_by_name = {item["metadata"]["name"]: item.get("data") or {} for item in config_maps}
    for component in ("controller", "webhook"):
        data = data_by_name.get(CONFIG_MAP.format(component), {})
        # Look up only the current Pods, because the ConfigMap also has entries for Pods that are gone.
        for pod in cluster.system_pods(f"juneau-{component}"):
            # Only a Pod without Landlock has an entry. It consists of a time, a space, and the cause.
            _, _, cause = data.get(NO_LANDLOCK + pod.name, "").partition(" ")
            if cause:
                text = (
                    f"third-party packages can read the token of {pod}, because it has no Landlock on node"
                    f" {pod.spec.node_name}: {cause} (enable it there, or set {component}.nodeSelector)"
                )
                yield "warning", text
