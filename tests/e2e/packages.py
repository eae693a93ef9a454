"""Packages of services on a cluster: their images, and the manifests that these images print."""

import json
import shutil
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import yaml

from e2e.cluster.client import made_by
from tests.docs.doc_blocks import ROOT
from tests.e2e import images
from tests.e2e.deleted_pods import wait_for_deleted_pods
from tests.stand_ins.installed_package import write_files

SITE = "usr/local/lib/python{}.{}/dist-packages".format(*sys.version_info)
RUN_IMAGE = "ctr", "--namespace=k8s.io", "run", "--rm", "--cgroup="
"""On a node, this stands in for `docker run`. The image, a name for the container and the command follow."""


def pip_install(site, *arguments):
    pip = sys.executable, "-m", "pip", "install", "-q", "-c", ROOT / "constraints.txt"
    subprocess.run([*pip, f"--target={site}", *arguments], check=True)


def pods_of(name):
    """Return the options of kubectl that select the Pods of a package."""
    return f"-n={name}", f"-l=app={name}"


class Packages:
    """Each package is in a namespace of its name."""

    def __init__(self, cluster, work):
        self.cluster, self._work = cluster, work
        self._base = images.layers(made_by("scripts/image", "--worker"), work)
        self._libraries = {}
        self._applied = {}

    def build(self, tag, content, *libraries):
        """Load an image on all nodes, and return its name.

        `content`: the texts of its Python files by their paths, or a function that fills a folder.
        """
        root = Path(tempfile.mkdtemp(dir=self._work)) / "layer"
        (root / SITE).mkdir(parents=True)
        if callable(content):
            content(root / SITE)
        else:
            write_files(root / SITE, content)
        archive = images.pack(f"localhost/{tag}", root, *self._base, *map(self._layer_with, libraries))
        self.cluster.load(archive)
        shutil.rmtree(root.parent)
        return f"localhost/{tag}"

    def _layer_with(self, library):
        if library not in self._libraries:
            root = self._work / f"library-{len(self._libraries)}"
            pip_install(root / SITE, library)
            self._libraries[library] = images.layer(root)
        return self._libraries[library]

    def manifests(self, image, *options):
        command = *RUN_IMAGE, image, f"run-{time.monotonic_ns()}", "juneau", "manifests", f"--image={image}"
        return list(yaml.safe_load_all(self.cluster.nodes[0].run(*command, *options).stdout))

    def apply(self, name, image, *options, change=lambda pod_spec: None):
        """Apply both parts of the manifests, after `change` has edited the Pods. Expect no warning."""
        *of_admin, daemon_set = self.manifests(image, *options)
        change(daemon_set["spec"]["template"]["spec"])
        labels = {"pod-security.kubernetes.io/enforce": "restricted"}
        self.cluster.apply(
            {"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name, "labels": labels}}
        )
        self._applied[name] = json.dumps(
            {"apiVersion": "v1", "kind": "List", "items": [*of_admin, daemon_set]}
        )
        assert "Warning" not in self.apply_again(name)

    def apply_again(self, name):
        return self.cluster.kubectl("apply", "-f=-", text=self._applied[name])

    def deploy(self, name, image, *options, **more):
        self.apply(name, image, *options, **more)
        self.wait_for_rollout(name)

    def wait_for_rollout(self, name):
        self.cluster.kubectl("rollout", "status", f"daemonset/{name}", f"-n={name}")

    def release(self, name, image):
        """Return once the old workers have ended."""
        self.cluster.kubectl("set", "image", f"daemonset/{name}", f"worker={image}", f"-n={name}")
        self.wait_for_new_pods(name)

    def wait_for_new_pods(self, name):
        self.wait_for_rollout(name)
        wait_for_deleted_pods(self.cluster, *pods_of(name))

    def set_secret(self, name, **data):
        metadata = {"name": name, "namespace": name}
        self.cluster.apply({"apiVersion": "v1", "kind": "Secret", "metadata": metadata, "stringData": data})
        self.refresh_secret(name)

    def refresh_secret(self, name):
        """A kubelet refreshes a Pod's Secrets when the Pod changes, and otherwise only every minute."""
        change = "--overwrite", f"refresh={time.monotonic_ns()}"
        self.cluster.kubectl("annotate", "pod", *pods_of(name), *change, check=False)

    def log(self, name):
        return self.cluster.kubectl("logs", *pods_of(name), "--tail=-1", "--ignore-errors", check=False)

    def remove(self, name):
        """Also for a package that the commands of the manual have deployed."""
        volumes = (f"persistentvolume/juneau-{purpose}-{name}" for purpose in ("socket", "state"))
        granted = f"servicepackage/{name}", f"priorityclass/juneau-worker-{name}", *volumes
        self.cluster.kubectl("delete", "--ignore-not-found", f"namespace/{name}", *granted)
