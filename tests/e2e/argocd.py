"""Argo CD's application controller and repo server, beside the API server, with a Git repository on disk."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any, Final

from e2e.cluster.client import Client, made_by
from tests.timing.waiting import wait_until

_PACKAGE: Final = "argocd-cli=3.4.3"
"""Its program has all of Argo CD's parts."""
_NAMESPACE: Final = "argocd"
_GROUP: Final = "argoproj.io"
_REDIS, _REPO_SERVER = "127.0.0.1:16379", "127.0.0.1:18081"


class ArgoCd:
    def __init__(self, cluster: Client, repository: Path) -> None:
        self._cluster, self.repository = cluster, repository

    def commit(self) -> None:
        for command in ("add -A", "-c user.name=test -c user.email=test@example.org commit -qm change"):
            subprocess.run(["git", *command.split()], cwd=self.repository, check=True)

    def apply(self, name: str, namespace: str, *options: str, **source: Any) -> None:
        """Create or refresh the Application for the folder `name`."""
        spec = {
            "project": "default",
            "destination": {"server": "https://kubernetes.default.svc", "namespace": namespace},
            "source": {"repoURL": f"file://{self.repository}", "targetRevision": "main", "path": name}
            | source,
            "syncPolicy": {"automated": {"prune": True, "selfHeal": True}, "syncOptions": options},
        }
        made = _object(f"{_GROUP}/v1alpha1", "Application", name, spec=spec)
        made["metadata"]["finalizers"] = [f"resources-finalizer.argocd.{_GROUP}"]
        self._cluster.apply(made)
        self._kubectl("annotate", "application", name, "--overwrite", f"argocd.{_GROUP}/refresh=hard")

    def wait_synced(self, name: str) -> None:
        def state() -> str:
            refresh = r"{.metadata.annotations.argocd\.argoproj\.io/refresh}"
            fields = "{.status.sync.status} {.status.health.status} {.status.operationState.phase}"
            return self._kubectl("get", "application", name, f"-o=jsonpath={refresh}{fields}")

        try:
            wait_until(lambda: state() == "Synced Healthy Succeeded", 400)
        except AssertionError as error:
            raise AssertionError(
                self._kubectl("get", "application", name, "-o=jsonpath={.status}")
            ) from error

    def delete(self, name: str) -> None:
        """Delete the Application with its objects, and wait until they are gone."""
        self._kubectl("delete", "application", name)

    def _kubectl(self, *arguments: str) -> str:
        return self._cluster.kubectl(f"-n={_NAMESPACE}", *arguments)


@contextmanager
def running(cluster: Client, folder: Path) -> Iterator[ArgoCd]:
    """Its logs are in `folder`."""
    program, helm = made_by("scripts/conda-program", "argocd", _PACKAGE), made_by("e2e/oldest", "helm")
    subprocess.run(["git", "init", "-qb", "main", folder / "repository"], check=True)
    _install(cluster)
    environment = os.environ | {
        "PATH": f"{helm}:{os.environ['PATH']}",  # it needs Helm 3
        "KUBECONFIG": str(cluster.kubeconfig),
        "ARGOCD_FAKE_IN_CLUSTER": "true",
        "ARGOCD_GPG_ENABLED": "false",
    }
    for name in (
        "HOME",
        "ARGOCD_TLS_DATA_PATH",
        "ARGOCD_SSH_DATA_PATH",
        "ARGOCD_PLUGINSOCKFILEPATH",
        "TMPDIR",
    ):
        environment[name] = str(folder)
    with ExitStack() as stack:

        def start(name: str, *command: object) -> None:
            log = stack.enter_context((folder / f"{name}.log").open("w"))
            process = subprocess.Popen(
                ["setpriv", "--pdeathsig", "KILL", *cluster.enter, *map(str, command)],
                env=environment | {"ARGOCD_BINARY_NAME": name}, stdout=log, stderr=log, cwd=folder,
            )  # fmt: skip
            stack.callback(process.wait)
            stack.callback(process.kill)

        start(
            "redis", "redis-server", "--bind", "127.0.0.1", "--port", _REDIS.partition(":")[2], "--save", ""
        )
        address, port = _REPO_SERVER.split(":")
        listen = f"--address={address}", f"--port={port}", f"--metrics-address={address}"
        start("argocd-repo-server", program, *listen, f"--redis={_REDIS}")
        connect = [*cluster.enter, "bash", "-c", f": </dev/tcp/{address}/{port}"]
        wait_until(lambda: not subprocess.run(connect, capture_output=True, check=False).returncode)
        servers = f"--redis={_REDIS}", f"--repo-server={_REPO_SERVER}"
        start("argocd-application-controller", program, f"--namespace={_NAMESPACE}", *servers)
        yield ArgoCd(cluster, folder / "repository")
        cluster.kubectl("delete", "applications", "--all", f"-n={_NAMESPACE}")  # a failed test leaves some
    cluster.delete_namespace(_NAMESPACE)


def _install(cluster: Client) -> None:
    """The package has no manifests, so the CRDs accept any fields."""
    schema = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
    versions = [{"name": "v1alpha1", "served": True, "storage": True, "schema": schema}]
    for kind in ("Application", "AppProject"):
        names = {"kind": kind, "plural": f"{kind.lower()}s"}
        spec = {"group": _GROUP, "scope": "Namespaced", "names": names, "versions": versions}
        name = f"{names['plural']}.{_GROUP}"
        cluster.apply(_object("apiextensions.k8s.io/v1", "CustomResourceDefinition", name, spec=spec))
        cluster.kubectl("wait", "--for=condition=Established", f"crd/{name}")
    cluster.make_namespace(_NAMESPACE)
    everything = {
        "sourceRepos": ["*"],
        "destinations": [{"server": "*", "namespace": "*"}],
        "clusterResourceWhitelist": [{"group": "*", "kind": "*"}],
    }
    cluster.apply(
        _object("v1", "ConfigMap", "argocd-cm"),
        _object("v1", "Secret", "argocd-secret", stringData={"server.secretkey": "none"}),
        _object(f"{_GROUP}/v1alpha1", "AppProject", "default", spec=everything),
    )


def _object(version: str, kind: str, name: str, **fields: Any) -> dict[str, Any]:
    metadata = {"name": name, "namespace": _NAMESPACE, "labels": {"app.kubernetes.io/part-of": "argocd"}}
    return {"apiVersion": version, "kind": kind, "metadata": metadata, **fields}
