"""What a new Pod gets: the DNS of its Subnet, and the files of services."""

from __future__ import annotations

import subprocess
from ipaddress import IPv4Address
from pathlib import Path

import pytest

from juneau.control import manifest_reader
from juneau.control.api.cluster_settings import Installation
from juneau.control.api.graph.object_index import Objects
from juneau.control.api.mutation.pod_subnet_and_dns import mutate_pod, resolv_conf
from juneau.control.api.resources import Container, Pod
from juneau.model.addressing import InstalledService, PodFile
from tests.manifests.manifest_text import pod, subnet, vpc

NTP = InstalledService(
    "ntp", 3, PodFile("/etc/chrony/chrony.conf", "server {address} iburst\n# it's {fast}\n")
)
PROXY = InstalledService("proxy", 9, PodFile("/etc/proxy/env", "{address}"))
CONTAINERS = "containers: [{name: web, image: nginx}, {name: log}], initContainers: [{name: setup}]"


def created(document: str, *services: InstalledService, settings: str = "{}") -> Pod:
    """Return the Pod as it is created. Its Subnet is new: controllers have not seen it yet."""
    parsed = manifest_reader.parse(
        "---\n".join(
            [
                vpc("blue", f"{{virtualServices: {settings}}}"),
                subnet("a", "blue"),
                subnet("default", "default"),
                document,
            ]
        )
    )
    objects = Objects()
    for manifest in parsed[:-1]:
        objects.put(manifest.resource)
    new = parsed[-1].resource
    assert isinstance(new, Pod)
    installation = Installation(services=(InstalledService("dns", 2), *services))
    once = mutate_pod(objects, new, installation)
    assert mutate_pod(objects, once, installation) == once
    return once


SEARCH = "search default.svc.cluster.local svc.cluster.local cluster.local\n"
SKIP = 'annotations: {juneau.loutres.me/dns-inject-skip: "%s", '


@pytest.mark.parametrize(
    ("document", "text"),
    {
        "no policy": (pod("p", "a"), f"nameserver 10.80.0.2\n{SEARCH}options ndots:5\n"),
        "ClusterFirst": (
            pod("p", "a", spec="{dnsPolicy: ClusterFirst}"),
            f"nameserver 10.80.0.2\n{SEARCH}options ndots:5\n",
        ),
        "ClusterFirstWithHostNet": (
            pod("p", "a", spec="{dnsPolicy: ClusterFirstWithHostNet}"),
            f"nameserver 10.80.0.2\n{SEARCH}options ndots:5\n",
        ),
        "another namespace": (
            pod("p", "a").replace("name: p,", "name: p, namespace: shop,"),
            f"nameserver 10.80.0.2\n{SEARCH.replace('default', 'shop')}options ndots:5\n",
        ),
        "settings of the Pod": (
            pod(
                "p",
                "a",
                spec="{dnsConfig: {nameservers: [9.9.9.9, 10.80.0.2, 1.1.1.1, 8.8.8.8], searches: [x.org], "
                "options: [{name: ndots, value: '1'}, {name: edns0}]}}",
            ),
            "nameserver 10.80.0.2\nnameserver 9.9.9.9\nnameserver 1.1.1.1\n"
            f"{SEARCH[:-1]} x.org\noptions ndots:1 edns0\n",
        ),
        "skipped": (pod("p", "a").replace("annotations: {", SKIP % "true"), ""),
        "not skipped": (
            pod("p", "a").replace("annotations: {", SKIP % "no"),
            f"nameserver 10.80.0.2\n{SEARCH}options ndots:5\n",
        ),
        "Default": (pod("p", "a", spec="{dnsPolicy: Default}"), ""),
        "None": (
            pod("p", "a", spec="{dnsPolicy: None, dnsConfig: {nameservers: [9.9.9.9]}}"),
            "nameserver 9.9.9.9\n",
        ),
        "host network": (pod("p", "a", spec="{hostNetwork: true}"), ""),
        "mirror Pod": (
            pod("p", "a").replace("annotations: {", "annotations: {kubernetes.io/config.mirror: x, "),
            "",
        ),
        "Vpc default": (pod("p"), f"nameserver 10.96.0.10\n{SEARCH}options ndots:5\n"),
        "host network of Vpc default": (pod("p", spec="{hostNetwork: true}"), ""),
        "unknown Subnet": (pod("p", "b"), ""),
    }.values(),
)
def test_dns(document: str, text: str):
    assert resolv_conf(created(document), IPv4Address("10.96.0.10")) == text


def mounts(container: Container) -> dict[str, str]:
    return {mount.mount_path: mount.name for mount in container.volume_mounts}


def test_an_init_container_writes_the_files_of_services(tmp_path: Path):
    spec = created(pod("p", "a", spec=f"{{{CONTAINERS}}}"), NTP, PROXY).spec
    writer = spec.init_containers[0]
    assert [c.name for c in spec.init_containers] == ["juneau-files", "setup"]
    folders = {"/etc/chrony": "juneau-files-0", "/etc/proxy": "juneau-files-1"}
    assert [volume.name for volume in spec.volumes if volume.empty_dir == {}] == [*folders.values()]
    assert all(mounts(c) == folders for c in (*spec.containers, *spec.init_containers[1:]))
    assert mounts(writer) == {f"/{name}": name for name in folders.values()}

    for name in folders.values():
        (tmp_path / name).mkdir()
    program, option, script = writer.command
    subprocess.run([program, option, script.replace("/juneau-files", f"{tmp_path}/juneau-files")], check=True)
    assert (tmp_path / "juneau-files-0/chrony.conf").read_text() == "server 10.80.0.3 iburst\n# it's {fast}\n"
    assert (tmp_path / "juneau-files-1/env").read_text() == "10.80.0.9"


def test_files_in_one_directory_share_a_volume():
    key = InstalledService("key", 4, PodFile("/etc/chrony/key", "x"))
    spec = created(pod("p", "a", spec=f"{{{CONTAINERS}}}"), NTP, key).spec
    assert mounts(spec.containers[0]) == {"/etc/chrony": "juneau-files-0"}


def test_a_container_keeps_its_own_volume():
    mount = "volumeMounts: [{name: mine, mountPath: /etc/chrony/}]"
    own = f"{{containers: [{{name: web, {mount}}}], volumes: [{{name: mine}}]}}"
    spec = created(pod("p", "a", spec=own), NTP).spec
    assert mounts(spec.containers[0]) == {"/etc/chrony/": "mine"}


def test_the_init_container_is_allowed_in_restricted_namespaces():
    writer = (
        created(pod("p", "a", spec=f"{{{CONTAINERS}}}"), NTP)
        .spec.init_containers[0]
        .model_dump(by_alias=True)
    )
    context = writer["securityContext"]
    assert context["runAsNonRoot"]
    assert not context["allowPrivilegeEscalation"]
    assert context["capabilities"] == {"drop": ["ALL"]}


@pytest.mark.parametrize("document", [pod("p"), pod("p", "a", spec="{hostNetwork: true}")])
def test_pods_outside_a_vpc_get_no_files(document: str):
    assert not created(document, NTP).spec.volumes


def test_containers_get_the_environment_variables_of_services_unless_they_have_their_own():
    spider = InstalledService(
        "spider", 9, pod_env={"HTTP_PROXY": "http://{address}:3128", "NO_PROXY": ".local"}
    )
    containers = "containers: [{name: web}, {name: log, env: [{name: NO_PROXY, value: '*'}]}]"
    spec = created(pod("p", "a", spec=f"{{{containers}}}"), spider, NTP).spec
    found = [{variable.name: variable.value for variable in c.env} for c in spec.containers]
    proxy = {"HTTP_PROXY": "http://10.80.0.9:3128"}
    assert found == [proxy | {"NO_PROXY": ".local"}, proxy | {"NO_PROXY": "*"}]
    assert not spec.init_containers[0].env


def test_a_disabled_service_adds_nothing():
    off = pod("p", "a", spec=f"{{{CONTAINERS}}}")
    assert created(off, NTP, settings="{ntp: {enabled: false}}").spec.init_containers[0].name == "setup"


def test_a_service_without_a_file_adds_nothing():
    assert not created(pod("p", "a"), InstalledService("hello")).spec.init_containers


@pytest.mark.parametrize(
    ("given", "expected"),
    [
        ("{}", {}),
        ("{requests: {cpu: 5m}}", {"requests": {"cpu": "5m"}}),
        (
            "{limits: {cpu: 50m, memory: 1Gi, ephemeral-storage: 1Gi, a.example/gpu: 1},"
            " claims: [{name: a}]}",
            {"limits": {"cpu": "50m", "memory": "1Gi", "ephemeral-storage": "1Gi"}},
        ),
    ],
)
def test_the_init_container_has_the_resources_of_the_first_container_without_devices(given, expected):
    spec = f"{{containers: [{{name: web, resources: {given}}}, {{name: log}}]}}"
    [writer] = created(pod("p", "a", spec=spec), NTP).to_json()["spec"]["initContainers"]
    assert writer["resources"] == expected
