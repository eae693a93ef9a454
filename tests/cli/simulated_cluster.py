"""A cluster of two nodes in one process, for `kubectl juneau` and `juneau trace`.

Admission, the controllers, the node and its DNS are real. The BPF maps are in memory, and a trace copies them
for the real program. `SimulatedCluster` does the work of the kubelet.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any, NamedTuple
from unittest.mock import patch

from typer.testing import CliRunner

from bench.scale.fake_kernel import DictMap, NoProgram, NoTap, fake_kernel
from juneau.cli.kubectl import api_server_backends, vxlan_check
from juneau.cli.kubectl.cluster_client import SYSTEM, Cluster, ClusterError
from juneau.cli.kubectl.commands import app
from juneau.control import manifest_reader
from juneau.control.api import resources as res
from juneau.control.api.admission import Admission
from juneau.control.api.cluster_settings import Installation
from juneau.control.api.graph.object_index import Objects
from juneau.control.apply import apply
from juneau.control.controllers.bootstrap import CONTROLLERS, bootstrap
from juneau.control.controllers.manager import Manager
from juneau.control.store.embedded import EmbeddedStore
from juneau.lab.kube.pod_service_emulation import EndpointSliceController
from juneau.model.addressing import InstalledService
from juneau.model.ids import Mac
from juneau.node.networking.host_network import HOST_LINK_ADDRESS, HostNetwork
from juneau.node.observe.packet_prediction import Untraceable, trace
from juneau.node.sync import view_builder
from juneau.node.sync.watch_scope import WatchGroup, WatchScope
from juneau.packetplane import Nic, PlaneSettings
from juneau.packetplane.plane import PacketPlane
from juneau.services.built_in.dns.service import DnsService
from juneau.services.built_in.dns.settings import DnsSettings
from tests.cli import bpf_prediction
from tests.node.served_node import ServedNode
from tests.stand_ins import node_view

Item = dict[str, Any]
NODES = {"one": "192.0.2.1", "two": "192.0.2.2"}
READY = {"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]}
_VXLAN_IFINDEX = 2
"""Its ifindex."""


def ours(kind: str, name: str, /, **spec: Any) -> Item:
    return {"apiVersion": res.API_VERSION, "kind": kind, "metadata": {"name": name}, "spec": spec}


def network(name: str, cidr: str, **spec: Any) -> list[Item]:
    return [ours("Vpc", name, **spec), ours("Subnet", name, vpc=name, cidr=cidr)]


def core(kind: str, name: str, notes: dict[str, str] | None = None, **rest: Any) -> Item:
    """`name`: NAME or NAMESPACE/NAME. `notes`: our annotations. `rest`: spec, status, and other metadata."""
    namespace, _, name = name.rpartition("/")
    annotations = {res.ANNOTATION + key: value for key, value in (notes or {}).items() if value}
    parts = {key: rest.pop(key) for key in ("spec", "status") if key in rest}
    metadata = {"name": name, "annotations": annotations} | ({"namespace": namespace} if namespace else {})
    return {"apiVersion": "v1", "kind": kind, "metadata": metadata | rest} | parts


def pod(name: str, subnet: str = "", address: str = "", *, node: str = "one", **rest: Any) -> Item:
    """Without a `status`, it starts as soon as it has a node and an address."""
    notes = {"subnet": subnet, "address": address} | rest.pop("notes", {})
    spec = {"nodeName": node, "containers": [{"name": "main"}]} | rest.pop("spec", {})
    return core("Pod", name, notes, spec=spec, **{"labels": {"app": name.rpartition("/")[2]}} | rest)


def service(name: str, vpc: str = "", ip: str = "10.96.0.80", notes: Any = None, **spec: Any) -> Item:
    usual = {"selector": {"app": "web"}, "ports": [{"port": 80}], "clusterIP": ip}
    return core("Service", name, {"vpc": vpc} | (notes or {}), spec=usual | spec)


def routes(vpc: str, **peerings: str) -> Item:
    """`peerings`: the name of each, and the CIDR behind it."""
    found = [
        {"dst": dst, "via": {"type": "vpcPeering", "vpcPeering": name}} for name, dst in peerings.items()
    ]
    return ours("RouteTable", vpc, vpc=vpc, routes=found)


class Report(NamedTuple):
    facts: dict[str, list[str]]
    problems: list[dict[str, str]]


class _Program(NoProgram):
    vxlan_fd = -1


class SimulatedCluster(Cluster):
    """`apply` objects, then `run` a command."""

    def __init__(self, runner: asyncio.Runner, maps: dict[str, DictMap], installation: Installation) -> None:
        super().__init__(namespace="default")
        self.store = EmbeddedStore(Admission(installation))
        self.down: set[str] = set()
        """Our own Pods that are not ready: `controller`, `webhook`, and the names of nodes."""
        self.disconnected: set[str] = set()
        """Pods that have lost their interface."""
        self.addresses = {node: {address: "eth0"} for node, address in NODES.items()}
        """For each node, the interface of each of its addresses."""
        self.view_age_s = 0
        self.has_host_link = False
        """Nodes have `juneau0`, the interface between the packet plane and the host network."""
        self.events: list[str] = []
        self.tested_paths: list[tuple[str, str]] = []
        """Those that were tested."""
        self._runner, self._maps, self._installation = runner, maps, installation
        self._statuses: dict[res.Key, Item] = {}
        runner.run(bootstrap(self.store, installation))

    def apply(self, *items: Item) -> None:
        """Raises what admission raises."""
        self._runner.run(self._apply(items))

    def delete(self, kind: type[res.Resource], name: str, namespace: str = "") -> None:
        self._runner.run(self.store.delete(kind, name, namespace))
        self.apply()

    def set_status(self, resource: res.Service, status: Item) -> None:
        changed = resource.model_copy(update={"status": type(resource.status).model_validate(status)})
        self._runner.run(self.store.update_status(changed))

    def run(self, command: str) -> Report:
        self.objects, self._read_namespaces = Objects(), set()
        with patch.object(
            vxlan_check, "check_overlay", lambda _, *ends: self.tested_paths.append(ends) or ()
        ):
            done = CliRunner().invoke(app, f"{command} -o json", obj=self, catch_exceptions=False)
        shown = Report(**json.loads(done.output))
        assert done.exit_code == bool(shown.problems)
        return shown

    def trace(self, source: str, target: str, node: str = "one") -> dict[str, Any]:
        """`juneau trace` on a node."""
        return self.ask(node, "trace", source=source, target=target)

    # Kubernetes

    async def _apply(self, items: Sequence[Item]) -> None:
        manager = Manager(self.store, (*CONTROLLERS, EndpointSliceController), self._installation)
        running = asyncio.create_task(manager.run()) if "controller" not in self.down else None
        try:
            for item in items:
                (manifest,) = manifest_reader.parse(
                    json.dumps({k: v for k, v in item.items() if k != "status"})
                )
                await apply(self.store, manifest.resource)
                if "status" in item:
                    self._statuses[manifest.resource.key] = item["status"]
            for _ in range(2):
                if running:
                    await manager.settled(self.store.latest)
                await self._report()
        finally:
            if running:
                running.cancel()
                await asyncio.wait([running])

    async def _report(self) -> None:
        objects = self.store.objects
        for number, each in enumerate([*objects.all(res.Node), *objects.all(res.Pod)], 10):
            status = self._statuses.get(each.key, READY)
            if isinstance(each, res.Pod):
                interface = objects.get(res.NetworkInterface, f"{each.name}.eth0", each.namespace)
                address = interface.status.address if interface else ""
                address = f"10.244.0.{number}" if each.subnet == "default" else address
                status = (
                    {"podIP": address} | status
                    if address and each.spec.node_name
                    else self._statuses.get(each.key, {})
                )
            wanted = type(each.status).model_validate(status)
            if wanted != each.status:
                await self.store.update_status(each.model_copy(update={"status": wanted}))

    # What the plugin asks

    def items(self, *arguments: str) -> list[Item]:
        if arguments[0] == "events":
            return [{"message": text} for text in self.events]
        if arguments[0] in ("configmaps", *api_server_backends._KINDS):
            return []
        own = [("controller", "controller"), ("webhook", "webhook"), *((node, "node") for node in NODES)]
        pods = [
            pod(
                f"{SYSTEM}/{name}",
                node=name,
                labels={"app": f"juneau-{app}"},
                status={} if name in self.down else READY,
            )
            for name, app in own
        ]
        return [
            *pods,
            *self._endpoints(),
            *(each.to_json() for kind in res.ALL for each in self.store.objects.all(kind)),
        ]

    def _endpoints(self) -> Iterator[Item]:
        for each in self.store.objects.all(res.NetworkInterface):
            spec, status = each.spec, each.status
            if status.address and spec.node_name and spec.pod_ref.name not in self.disconnected:
                given = each.to_json()["spec"] | {"address": status.address, "macAddress": status.mac_address}
                metadata = {"name": each.name, "namespace": each.namespace}
                yield ours("NetworkEndpoint", "", **given, hostInterface="jc0") | {"metadata": metadata}

    def ask_many(self, node: str, path: str, queries: Sequence[dict[str, str]]) -> Any:
        if path == "addresses":
            return [self.addresses[node]]
        if path == "applied":  # tests/control/test_convergence.py has nodes that keep running
            return [[]]
        try:
            return json.loads(json.dumps(self._runner.run(self._answer(node, path, queries))))
        except Untraceable as error:
            raise ClusterError(str(error)) from None

    async def _answer(self, name: str, path: str, queries: Sequence[dict[str, str]]) -> list[Any]:
        view = node_view.view(
            await self._watched(name), name, only_used=True, domain=self._installation.domain
        )
        started = {
            (each.namespace, each.name) for each in self.store.objects.all(res.Pod) if each.status.pod_ip
        }
        nics = [
            Nic(number, f"jc{number}", view.tenant(view.subnets[each.subnet]), each.ip, each.mac)
            for number, (key, each) in enumerate(view.pods.items(), 100)
            if each.node == name and key in started and each.name not in self.disconnected
        ]
        tenant, mac = view.tenant(view.subnets["default"]), Mac("02:00:00:00:00:90")
        host = Nic(90, "juneau0", tenant, HOST_LINK_ADDRESS.ip, mac, is_host=True)
        host_link = patch.object(HostNetwork, "nic", return_value=host if self.has_host_link else None)
        link = patch("juneau.packetplane.vxlan.open_interface", return_value=_VXLAN_IFINDEX)
        predict = staticmethod(partial(bpf_prediction.predict, self._maps))
        with patch.object(PacketPlane, "predict", predict), link, host_link:
            self._maps.clear()
            settings = PlaneSettings(pin_path="/nonexistent/juneau", tunnel_name="juneau-none")
            node = ServedNode(PacketPlane(settings, _Program(), NoTap()), [DnsService(upstreams=[])])
            try:
                await node.sync(view, nics)
                if path == "trace":
                    return [trace(node, **query, view_age_s=self.view_age_s) for query in queries]
                return [await node.process.host.report.ask(**query) for query in queries]
            finally:
                await node.close(keep_kernel_state=True)

    async def _watched(self, node: str) -> Objects:
        """A node knows its own Pods, and the interfaces of some Vpcs."""
        objects, everything = Objects(), self.store.objects
        scope = WatchScope(objects, node, carries_default=False)
        for each in (each for kind in view_builder.KINDS for each in everything.all(kind)):
            is_foreign = isinstance(each, res.Pod) and each.spec.node_name != node
            if not is_foreign and not isinstance(each, res.NetworkInterface):
                objects.put(each)
                scope.on_change(None, each)
        needs = await scope.all_needs()
        for each in everything.all(res.NetworkInterface):
            if WatchGroup(everything.get(res.Subnet, each.spec.subnet).spec.vpc) in needs:
                objects.put(each)
        return objects


@contextmanager
def world(
    *items: Item, services: Sequence[InstalledService] = (), **installation: Any
) -> Iterator[SimulatedCluster]:
    services = (InstalledService("dns", 2, settings=DnsSettings), *services)
    with asyncio.Runner() as runner, fake_kernel() as maps:
        made = SimulatedCluster(runner, maps, Installation(services=services, **installation))
        addresses = {
            name: {"addresses": [{"type": "InternalIP", "address": ip}]} for name, ip in NODES.items()
        }
        nodes = [core("Node", name, status=status) for name, status in addresses.items()]
        made.apply(core("Namespace", "default"), *nodes, *items)
        yield made
