"""Runs Pods on this machine, in the roles of the kubelet, the container runtime and the CNI plugin."""

from __future__ import annotations

import asyncio
import logging
import shutil
from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress
from functools import partial
from ipaddress import IPv4Address
from pathlib import Path
from typing import Any, Final

from pyroute2.netlink.exceptions import NetlinkError

from juneau.base.asyncio_helpers import in_thread
from juneau.control.api import resources as res
from juneau.control.api.graph.object_index import Objects
from juneau.control.api.resources import (
    Key,
    NetworkEndpoint,
    NetworkEndpointSpec,
    NetworkInterface,
    ObjectMeta,
    Pod,
    Resource,
    Subnet,
)
from juneau.control.controllers.base import Controller
from juneau.control.store.interface import Conflict, StoreError
from juneau.lab.kube.pod_service_emulation import NODE, RUNTIME_FINALIZER
from juneau.lab.kubelet import volumes
from juneau.lab.kubelet.containers import PodContainers, mounts, stop
from juneau.lab.network import namespaces, node_host_network
from juneau.lab.pods.env_and_files import InvalidReference
from juneau.lab.pods.launch_plan import PodPlan, make_plan
from juneau.lab.settings import LabSettings
from juneau.lab.state import PodRecord, StateDir
from juneau.model import addressing
from juneau.model.cluster import DEFAULT_SUBNET, DEFAULT_VPC
from juneau.model.ids import Mac
from juneau.node.networking import exec_in_pod, veth
from juneau.node.networking.veth import PodLink

log = logging.getLogger(__name__)

_NOT_CONFIGURED: Final = "CreateContainerConfigError"


class PodRuntime(Controller[Pod]):
    kind = Pod

    def __init__(self, *args: Any, settings: LabSettings, state: StateDir, stored: Objects) -> None:
        """Create the controller that runs Pods. `stored` has all objects of the lab's store, and serves to
        look up the ConfigMaps, Secrets and Services that Pods use.
        """
        super().__init__(*args)
        self._settings = settings
        self._state = state
        self._stored = stored
        self._sandboxes: dict[str, _Sandbox] = {}
        """The launch plan, containers and files of each Pod that has been set up, by the Pod's uid."""

    def related(self, changed: Resource) -> Iterator[Key | Resource]:
        yield from ()  # the Pod owns its NetworkInterface and its NetworkEndpoint

    async def reconcile(self, pod: Pod) -> None:
        try:
            if pod.spec.host_network:
                self._run_once(pod, self._sandboxes.get(pod.metadata.uid) or await self._make_on_node(pod))
            else:
                await self._reconcile_in_subnet(pod)
        except InvalidReference as error:
            await self._report(pod, "Pending", reason=_NOT_CONFIGURED, message=str(error))

    async def follow_configuration(self, namespace: str) -> None:
        """Rewrite the files of the namespace's Pods after a ConfigMap or Secret has changed.

        Pods that could not be configured before are tried again.
        """
        for pod in self._stored.all(Pod):
            if pod.namespace != namespace or pod.is_deleted:
                continue
            sandbox = self._sandboxes.get(pod.metadata.uid)
            if sandbox is None:
                if any(state.reason == _NOT_CONFIGURED for state in pod.status.conditions):
                    await self._report(pod, "Pending")  # this status write triggers `reconcile`
            else:
                with suppress(InvalidReference, FileNotFoundError):  # it keeps its files, or was just deleted
                    await self._write_files(pod, sandbox)

    async def _write_files(self, pod: Pod, sandbox: _Sandbox) -> None:
        if not any(volume.model_extra for volume in pod.spec.volumes):  # they are all emptyDirs
            return
        plan = self._plan(pod, sandbox.containers.address)
        if plan.files != sandbox.files:
            directory = self._state.pod_directory(pod.namespace, pod.name)
            await in_thread(partial(volumes.write, directory, plan, sandbox.files))
            sandbox.files = plan.files

    async def _reconcile_in_subnet(self, pod: Pod) -> None:
        interface = next(iter(self.objects.referring(NetworkInterface, pod)), None)
        state = interface.status.condition("Ready") if interface else None
        if interface is None or state is None or not interface.is_owned_by(pod):
            return
        sandbox = self._sandboxes.get(pod.metadata.uid)
        if sandbox is None:
            if state.status != "True":
                await self._report(pod, "Pending", reason=state.reason, message=state.message)
                return
            subnet = self.objects.get(Subnet, interface.spec.subnet)
            if subnet is None:
                raise Conflict(f"{pod}: Subnet {interface.spec.subnet} is not known yet")
            sandbox = await self._make_in_subnet(pod, interface, subnet)
        if sandbox.has_ended:
            return
        if interface.spec.subnet == DEFAULT_SUBNET or await self._is_connected(pod, interface, sandbox.plan):
            self._run_once(pod, sandbox)

    async def finalize(self, pod: Pod) -> None:
        if RUNTIME_FINALIZER not in pod.metadata.finalizers:
            return
        sandbox = self._sandboxes.get(pod.metadata.uid)
        if sandbox is not None:
            await self._stop([sandbox])
            await self._disconnect(pod, sandbox.plan)
            await in_thread(lambda: self._remove(sandbox.plan))
            del self._sandboxes[pod.metadata.uid]
        await self.store.update(pod.without_finalizer(RUNTIME_FINALIZER))

    async def stop(self) -> None:
        """Terminate the processes of all Pods. Their network namespaces stay."""
        await self._stop(self._sandboxes.values())

    def states(self, uid: str) -> dict[str, str]:
        """Return the state of each container, such as "running" or "exited 0", of the Pod with this uid, by
        container name. The result is empty if the Pod is not set up yet.
        """
        sandbox = self._sandboxes.get(uid)
        return sandbox.containers.states() if sandbox else {}

    def is_probed(self, pod: Pod) -> bool:
        """Return whether the Pod is running, is not being deleted, and has a startup or readiness probe,
        whether or not that has passed.
        """
        sandbox = self._sandboxes.get(pod.metadata.uid)
        if sandbox is None or pod.status.phase != "Running" or pod.is_deleted:
            return False
        containers = (*sandbox.plan.init_containers, *sandbox.plan.containers)
        return any(each.argv and (each.startup or each.readiness) for each in containers)

    # Network

    async def _make_in_subnet(self, pod: Pod, interface: NetworkInterface, subnet: Subnet) -> _Sandbox:
        plan = self._plan(pod, interface.status.address)
        found = interface.status
        record = self._record(plan, subnet.spec.vpc, subnet.name, found.address, found.mac_address)
        return await self._make(pod, plan, record, self._link(plan, interface, subnet))

    async def _make_on_node(self, pod: Pod) -> _Sandbox:
        plan = self._plan(pod, str(node_host_network.ADDRESS))
        return await self._make(
            pod, plan, self._record(plan, DEFAULT_VPC, "", str(node_host_network.ADDRESS))
        )

    def _plan(self, pod: Pod, address: str) -> PodPlan:
        dns = addressing.cluster_dns(self.installation.service_cidr)
        return make_plan(pod, self._settings.name, dns, self._stored, address)

    async def _make(
        self, pod: Pod, plan: PodPlan, record: PodRecord, link: PodLink | None = None
    ) -> _Sandbox:
        directory = self._state.pod_directory(plan.namespace, plan.name)

        def make() -> None:
            self._state.write_pod(record, plan.resolv_conf, plan.volumes, is_secret=plan.has_secrets)
            volumes.make(plan, directory, self._state.path / "claims" / plan.namespace)
            if link is not None:
                namespaces.create(plan.netns)
                veth.make(link)

        try:
            await in_thread(make)
        except (OSError, NetlinkError) as error:
            await in_thread(lambda: self._remove(plan))
            text = f"create its files, network namespace and interface: {error} (try: juneau doctor)"
            await self._report(pod, "Pending", reason="SandboxFailed", message=text)
            raise StoreError(text) from error
        containers = PodContainers(plan, directory, record.ip)
        sandbox = _Sandbox(plan, containers)
        self._sandboxes[pod.metadata.uid] = sandbox
        await self._report(pod, "Pending", record.ip)
        with suppress(InvalidReference):
            await self._write_files(pod, sandbox)  # they may have changed meanwhile
        return sandbox

    async def _is_connected(self, pod: Pod, interface: NetworkInterface, plan: PodPlan) -> bool:
        """Ask the node daemon to connect the Pod, by creating its NetworkEndpoint, and return whether that is
        ready. It does not wait.
        """
        endpoint: Any = await self.ensure_owned(pod, _endpoint(pod, interface, plan))
        state = endpoint.status.condition("Ready") if endpoint else None
        if state is not None and state.status != "True":
            await self._report(pod, "Pending", reason=state.reason, message=state.message)
        return state is not None and state.status == "True"

    async def _disconnect(self, pod: Pod, plan: PodPlan) -> None:
        """Disconnect the Pod from its network. Afterwards another Pod may get its address."""
        for endpoint in self.objects.referring(NetworkEndpoint, pod):
            await self.delete(endpoint)
        if plan.host_netns:  # no node daemon disconnects it
            await in_thread(lambda: _remove_link(plan))

    def _remove(self, plan: PodPlan) -> None:
        _remove_link(plan)
        if not plan.on_node:
            namespaces.remove(plan.netns)
        shutil.rmtree(self._state.pod_directory(plan.namespace, plan.name), ignore_errors=True)

    def _link(self, plan: PodPlan, interface: NetworkInterface, subnet: Subnet) -> PodLink:
        cidr = subnet.spec.cidr
        return PodLink(
            netns=namespaces.path(plan.netns),
            host_ifname=plan.host_ifname,
            alias=f"juneau {self._settings.name} {plan.key}",
            ip=IPv4Address(interface.status.address),
            prefix_len=cidr.prefixlen,
            mac=Mac(interface.status.mac_address),
            gateway=cidr[addressing.GATEWAY],
            mtu=node_host_network.MTU if plan.host_netns else self._settings.plane.mtu,
            host_netns=_netns(plan.host_netns),
            bridge=node_host_network.BRIDGE if plan.host_netns else "",
        )

    def _record(self, plan: PodPlan, vpc: str, subnet: str, ip: str, mac: str = "") -> PodRecord:
        directory = self._state.pod_directory(plan.namespace, plan.name)
        return PodRecord(
            namespace=plan.namespace,
            name=plan.name,
            vpc=vpc,
            subnet=subnet,
            ip=ip,
            mac=mac,
            hostname=plan.hostname,
            netns=plan.netns,
            host_ifname=plan.host_ifname,
            resolv_conf=str(directory / "resolv.conf"),
            logs={
                c.name: str(directory / f"{c.name}.log") for c in (*plan.init_containers, *plan.containers)
            },
            container=plan.containers[0].name if plan.containers else "",
            volumes=mounts(plan.containers[0], directory) if plan.containers else (),
            container_env=dict(plan.containers[0].env) if plan.containers else {},
            run_as=plan.containers[0].run_as if plan.containers else (),
        )

    # Containers

    def _run_once(self, pod: Pod, sandbox: _Sandbox) -> None:
        if sandbox.running is None:
            sandbox.running = asyncio.create_task(self._run(pod, sandbox), name=f"run {pod}")

    async def _run(self, pod: Pod, sandbox: _Sandbox) -> None:
        """Run the Pod's containers until they exit. Then disconnect the Pod, and report it as Succeeded or
        Failed.
        """
        try:
            code = await self._run_containers(pod, sandbox)
        except Exception:
            log.exception("pod %s: run its containers", sandbox.plan.key)
            code = exec_in_pod.CANNOT_RUN
        sandbox.has_ended = True
        await self._disconnect(pod, sandbox.plan)
        await self._report(pod, "Failed" if code else "Succeeded")

    async def _run_containers(self, pod: Pod, sandbox: _Sandbox) -> int:
        """Run the Pod's containers, and keep its status up to date meanwhile. Return their highest exit
        status.
        """
        containers = sandbox.containers

        async def report() -> None:
            while True:
                await containers.changed.wait()
                containers.changed.clear()
                await self._report_containers(pod, containers)

        async with asyncio.TaskGroup() as group:
            reporting = group.create_task(report())
            code = await containers.run()
            reporting.cancel()
        if containers.running():  # sidecars
            await stop([containers], grace_s=self._settings.stop_grace_s)
        return code

    async def _report_containers(self, pod: Pod, containers: PodContainers) -> None:
        phase = "Running" if containers.has_started else "Pending"
        why = containers.unready if containers.has_started else ""
        await self._report(
            pod,
            phase,
            containers.address,
            ready=containers.has_started and not why,
            reason="ContainersNotReady" if why else "",
            message=why,
            restarts=containers.restarts,
        )

    async def _stop(self, sandboxes: Collection[_Sandbox]) -> None:
        running = [sandbox.running for sandbox in sandboxes if sandbox.running is not None]
        for task in running:
            task.cancel()  # first, because it would start the next container
        await asyncio.gather(*running, return_exceptions=True)
        await stop([sandbox.containers for sandbox in sandboxes], grace_s=self._settings.stop_grace_s)

    async def _report(
        self,
        pod: Pod,
        phase: str,
        address: str = "",
        *,
        ready: bool = False,
        reason: str = "",
        message: str = "",
        restarts: Mapping[str, int] | None = None,
    ) -> None:
        condition = res.CoreCondition(type="Ready", status=str(ready), reason=reason, message=message)
        counts = [{"name": name, "restartCount": count} for name, count in (restarts or {}).items()]
        more: dict[str, Any] = {"containerStatuses": counts} if counts else {}
        status = res.PodStatus(phase=phase, pod_ip=address, conditions=[condition], **more)
        current = self._stored.get(Pod, pod.name, pod.namespace)
        if current is not None and current.metadata.uid == pod.metadata.uid:
            await self.store.update_status(current.model_copy(update={"status": status}))


def _remove_link(plan: PodPlan) -> None:
    if not plan.on_node:
        veth.remove([plan.host_ifname], _netns(plan.host_netns))


def _netns(name: str) -> Path | None:
    return namespaces.path(name) if name else None


class _Sandbox:
    def __init__(self, plan: PodPlan, containers: PodContainers) -> None:
        self.plan = plan
        self.containers = containers
        self.files = plan.files
        """The files that are in the Pod's volumes now, by volume and path."""
        self.running: asyncio.Task[None] | None = None
        self.has_ended = False
        """Whether all containers have exited, and none will be restarted."""


def _endpoint(pod: Pod, interface: NetworkInterface, plan: PodPlan) -> NetworkEndpoint:
    spec = NetworkEndpointSpec(
        node_name=NODE,
        subnet=interface.spec.subnet,
        address=interface.status.address,
        mac_address=interface.status.mac_address,
        pod_ref=interface.spec.pod_ref,
        host_interface=plan.host_ifname,
    )
    return NetworkEndpoint(metadata=ObjectMeta(name=interface.name, namespace=pod.namespace), spec=spec)
