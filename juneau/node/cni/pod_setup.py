"""Connects the Pods of VPCs that the container runtime starts on this node, and disconnects them.

Controllers allocate a Pod's address (IPAM), as a NetworkInterface. With it, this module creates the veth pair
and a NetworkEndpoint, which the NodeReconciler attaches.
"""

from __future__ import annotations

import asyncio
import logging
import socket
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from ipaddress import IPv4Address
from pathlib import Path
from typing import Any, Final, TypeVar
from weakref import WeakValueDictionary

from pyroute2.netlink.exceptions import NetlinkError

from juneau.base.asyncio_helpers import in_thread
from juneau.control.api import generated_names
from juneau.control.api import resources as res
from juneau.control.api.admission import Refusal, tenancy
from juneau.control.api.resources import NetworkEndpoint, NetworkInterface, Subnet
from juneau.control.api.watch_selectors import Selector
from juneau.control.store.interface import AlreadyExists, Conflict, NotFound, Store, StoreError, Unavailable
from juneau.model import addressing
from juneau.model.cluster import DEFAULT_SUBNET
from juneau.model.ids import Mac
from juneau.node.cni import cni_spec_messages
from juneau.node.cni.cni_spec_messages import CniError, PodName, Request
from juneau.node.cni.container_records import IFNAME_PREFIX, Record, Records
from juneau.node.networking import veth
from juneau.node.networking.veth import POD_IFNAME, PodLink
from juneau.node.sync.reconciler import NodeReconciler

log = logging.getLogger(__name__)

_REPAIR_S: Final = 30.0
"""The interval of the garbage collection of interfaces, records and NetworkEndpoints."""
_PREDECESSOR_POLL_S: Final = 0.2
"""How often to check whether the NetworkEndpoint of an earlier Pod with the same name is deleted."""
_DELETE_TIMEOUT_S: Final = 5.0
"""How long the removal of a container waits for the API server to delete its NetworkEndpoint. After a
timeout, `repair` tries again.
"""

_T = TypeVar("_T")


class Attachments:
    def __init__(
        self,
        store: Store,
        reconciler: NodeReconciler,
        node: str,
        records: Records,
        *,
        mtu: int,
        timeout_s: float,
    ) -> None:
        """Prepare to connect the Pods of `node`. `records` keeps a file for each connected container.

        `timeout_s` is how many seconds `add` waits for a Pod to be connected, and `look_up` for the API
        server.
        """
        self._store = store
        self._reconciler = reconciler
        self._node = node
        self._records = records
        self._mtu = mtu
        self._timeout_s = timeout_s
        self._objects = reconciler.informer.objects
        self._locks: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()
        self._waiting: dict[str, set[asyncio.Event]] = {}
        """The events of the requests that wait for a change of a Pod's NetworkInterface or NetworkEndpoint,
        by the NAMESPACE/NAME that both objects have.
        """
        reconciler.on_change = self._on_change

    async def look_up(self, request: Request) -> Request | None:
        """Return the request with its Pod's uid added, or None if the Pod is on the cluster network.

        It asks the API server, because the informer cache may have an earlier Pod of this name. Raises
        CniError if that fails, or if this node has no such Pod.
        """
        name = request.by_key.get("K8S_POD_NAME", "")
        namespace = request.by_key.get("K8S_POD_NAMESPACE", "")
        key = res.Key("Pod", name, namespace)

        try:
            async with asyncio.timeout(self._timeout_s):
                listed = await self._store.list(res.Pod, Selector(node=self._node))  # RBAC allows no `get`
            pod = next((candidate for candidate in listed.items if candidate.key == key), None)
            if pod is None:
                raise NotFound(f"node {self._node} has no such Pod")
        except (StoreError, TimeoutError) as error:
            text = f"look up {key}, because the container runtime passes no annotations"
            raise CniError(cni_spec_messages.TRY_AGAIN, f"{text}: {str(error) or 'timed out'}") from error

        if pod.subnet == DEFAULT_SUBNET:
            return None
        return replace(request, arguments=f"K8S_POD_UID={pod.metadata.uid};{request.arguments}")

    async def add(self, request: Request, netns: Path) -> dict[str, Any]:
        """Connect a Pod whose network namespace is at `netns`, and return the CNI result. A failed attempt is
        undone.

        Raises CniError if the request is unsupported, the API server or the kernel reports an error, or the
        Pod is not connected in time.
        """
        request.check()
        async with self._lock(request.container):
            await self._remove(request.container)  # leftovers of an ADD that a killed daemon did not finish
            try:
                return await self._add(request, netns)
            except BaseException:
                await self._remove(request.container)
                raise

    async def delete(self, container: str) -> None:
        """Disconnect a container, if it is connected."""
        async with self._lock(container):
            await self._remove(container)

    def check(self, request: Request) -> None:
        """Raise CniError unless the container has a record and a NetworkEndpoint that is Ready."""
        record = self._records.get(request.container)
        endpoint = self._endpoint(record) if record else None
        if endpoint is None or not endpoint.status.is_true("Ready"):
            raise CniError(cni_spec_messages.TRY_AGAIN, f"{request.pod}: not connected")

    async def run(self) -> None:
        """Remove leftovers periodically, but not before the informer cache has synced."""
        await self._reconciler.wait_synced()
        while True:
            try:
                await self.repair()
            except (OSError, NetlinkError, StoreError) as error:
                log.warning("remove leftover interfaces: %s", error)
            await asyncio.sleep(_REPAIR_S)

    async def repair(self) -> None:
        """Make this node's veths and NetworkEndpoints agree with its on-disk records of connected containers.

        A container whose veth is gone is disconnected. A missing NetworkEndpoint is created again if the Pod
        still has its address. Veths and NetworkEndpoints without a record are deleted.
        """
        # A locked container is being added or deleted right now.
        records = [record for record in self._records if not self._lock(record.container).locked()]
        veth_names = {name for _, name in socket.if_nameindex() if name.startswith(IFNAME_PREFIX)}
        for record in records:
            if not _exists(record.host_ifname):  # the kernel removes it with the Pod's namespace
                log.info("%s was removed without a CNI DEL: disconnect it", record.name)
                await self.delete(record.container)
            elif self._endpoint(record) is None and self._has_address(record):
                await self._create_endpoint(record)

        # A record is written before its veth is created, so none of these belongs to a starting Pod.
        orphans = veth_names - self._recorded_ifnames()
        await in_thread(partial(veth.remove, orphans))

        recorded = self._recorded_ifnames()  # more Pods may have started meanwhile
        for endpoint in self._objects.all(NetworkEndpoint):
            if endpoint.spec.node_name == self._node and endpoint.spec.host_interface not in recorded:
                await self._delete_endpoint(endpoint)

    def _recorded_ifnames(self) -> set[str]:
        return {record.host_ifname for record in self._records}

    # One container

    async def _add(self, request: Request, netns: Path) -> dict[str, Any]:
        """Wait for the Pod's address, create its veth pair, and wait until the node has attached it. Return
        the CNI result, or raise CniError.
        """
        pod = request.pod
        try:
            async with asyncio.timeout(self._timeout_s):
                # The controllers allocate the address.
                interface, subnet = await self._until(pod, lambda: self._allocated_interface(pod))
                record = _record(request.container, pod, interface)
                await in_thread(partial(self._create_veth, record, subnet, netns))

                # The NetworkEndpoint makes the node's reconciler attach the veth, and mark it Ready.
                await self._create_endpoint(record)
                await self._until(pod, lambda: self._is_connected(record))
        except TimeoutError:
            raise CniError(cni_spec_messages.TRY_AGAIN, f"{pod}: {self._why_not_connected(pod)}") from None
        except StoreError as error:
            raise CniError(cni_spec_messages.TRY_AGAIN, f"{pod}: {error}") from error
        except (OSError, NetlinkError) as error:
            raise CniError(cni_spec_messages.IO_FAILURE, f"{pod}: make the interface: {error}") from error

        address = IPv4Address(record.address)
        return cni_spec_messages.result(request, record.host_ifname, record.mac, address, subnet.spec.cidr)

    def _create_veth(self, record: Record, subnet: Subnet, netns: Path) -> None:
        """Save the container's record to disk, and create the Pod's veth pair. The call blocks."""
        self._records.write(record)  # first, so that the next daemon finds what this one did not finish

        cidr = subnet.spec.cidr
        veth.make(
            PodLink(
                netns=netns,
                host_ifname=record.host_ifname,
                alias=f"juneau {record.namespace}/{record.pod}",
                ip=IPv4Address(record.address),
                prefix_len=cidr.prefixlen,
                mac=Mac(record.mac),
                gateway=cidr[addressing.GATEWAY],
                mtu=self._mtu,
            )
        )

    async def _create_endpoint(self, record: Record) -> None:
        """Create the container's NetworkEndpoint. If an earlier sandbox or Pod has left one of the same name,
        delete it first if it is on this node, and otherwise wait until it is gone.
        """
        wanted = _new_endpoint(record, self._node)
        while True:
            try:
                created = await self._store.create(wanted)
                self._reconciler.informer.learn(created)  # caches it without waiting for the watch
                return
            except AlreadyExists:
                predecessor = self._endpoint(record, of_any_container=True)
                if predecessor is not None and predecessor.spec.node_name == self._node:
                    await self._delete_endpoint(predecessor)
                else:  # another node disconnects it, or Kubernetes removes it with its Pod
                    await asyncio.sleep(_PREDECESSOR_POLL_S)

    async def _remove(self, container: str) -> None:
        """Disconnect a container: remove its veth, then its NetworkEndpoint, and last its on-disk record."""
        record = self._records.get(container)
        if record is None:
            return
        await in_thread(partial(veth.remove, [record.host_ifname]))

        try:
            async with asyncio.timeout(_DELETE_TIMEOUT_S):
                if not self._reconciler.informer.has_synced:
                    raise Unavailable("the informer cache has not synced yet")
                endpoint = self._endpoint(record)
                if endpoint:
                    await self._delete_endpoint(endpoint)
        except (StoreError, TimeoutError) as error:  # `repair` tries again, because the record stays
            log.warning("disconnect %s: %s", record.name, str(error) or "the API server does not answer")
        else:
            self._records.remove(container)

    async def _delete_endpoint(self, endpoint: NetworkEndpoint) -> None:
        try:
            await self._store.delete(
                NetworkEndpoint, endpoint.name, endpoint.namespace, uid=endpoint.metadata.uid
            )
        except (NotFound, Conflict):  # it was deleted, or created again
            pass

    # Lookups in the informer cache

    def _allocated_interface(self, pod: PodName) -> tuple[NetworkInterface, Subnet] | None:
        interface = self._interface(pod)
        if interface is None or not interface.status.address or self._refusal(interface):
            return None
        subnet = self._objects.get(Subnet, interface.spec.subnet)
        return (interface, subnet) if subnet else None

    def _refusal(self, interface: NetworkInterface) -> Refusal | None:
        namespace = tenancy.namespace_of(self._objects, interface)
        return tenancy.check_subnet_access(
            self._objects, namespace, interface.spec.subnet, self._reconciler.tenancy
        )

    def _interface(self, pod: PodName) -> NetworkInterface | None:
        interface = self._objects.get(NetworkInterface, _interface_name(pod), pod.namespace)
        return interface if interface and interface.spec.pod_ref.uid == pod.uid else None

    def _endpoint(self, record: Record, *, of_any_container: bool = False) -> NetworkEndpoint | None:
        """Return the container's NetworkEndpoint, or None. With `of_any_container`, also accept one of the
        same name that belongs to another sandbox or Pod.
        """
        endpoint = self._objects.get(NetworkEndpoint, _interface_name(record.name), record.namespace)
        if endpoint is None or of_any_container:
            return endpoint
        return endpoint if endpoint.spec.host_interface == record.host_ifname else None

    def _is_connected(self, record: Record) -> bool:
        endpoint = self._endpoint(record)
        return endpoint is not None and endpoint.status.is_true("Ready")

    def _has_address(self, record: Record) -> bool:
        """Return whether the address still belongs to the Pod."""
        interface = self._interface(record.name)
        return interface is not None and interface.status.address == record.address

    def _why_not_connected(self, pod: PodName) -> str:
        """Return a text that says what the Pod is still waiting for."""
        interface = self._interface(pod)
        if not self._reconciler.informer.has_synced:
            return "the API server has not answered the node daemon yet"
        if interface is None:
            return "it has no NetworkInterface yet (do juneau's controllers run?)"
        refusal = self._refusal(interface)
        if refusal:
            return str(refusal)

        endpoint = self._objects.get(NetworkEndpoint, interface.name, interface.namespace)
        reason = self._reconciler.policy_barrier.reason(endpoint.key) if endpoint else ""
        if reason:
            return reason

        for resource in (interface, endpoint):
            ready = resource.status.condition("Ready") if resource else None
            if ready is not None and ready.status != "True":
                return ready.message or ready.reason
        return "its interface is not connected yet (see the log of juneau's node daemon)"

    # Waiting

    async def _until(self, pod: PodName, find: Callable[[], _T | None]) -> _T:
        """Return the first true result of `find`, which is called after each change that concerns the Pod."""
        key = f"{pod.namespace}/{_interface_name(pod)}"
        waiting = self._waiting.setdefault(key, set())
        changed = asyncio.Event()
        waiting.add(changed)

        try:
            while not (result := find()):
                changed.clear()
                await changed.wait()
            return result
        finally:
            waiting.discard(changed)
            if not waiting:
                self._waiting.pop(key, None)

    def _on_change(self, old: res.Resource | None, new: res.Resource | None) -> None:
        """Wake the CNI requests that may be waiting for the changed object, so that they check again."""
        match new or old:
            case NetworkInterface() | NetworkEndpoint() as changed:
                concerned = [self._waiting.get(f"{changed.namespace}/{changed.name}", set())]
            case Subnet() | res.Vpc() | res.Namespace():
                # These decide whether a Pod may join its Subnet, so any request may depend on them.
                concerned = list(self._waiting.values())
            case _:
                return

        for events in concerned:
            for event in events:
                event.set()

    def _lock(self, container: str) -> asyncio.Lock:
        return self._locks.setdefault(container, asyncio.Lock())


def _exists(ifname: str) -> bool:
    """Return whether an interface exists. It asks by name: before Linux 6.9, a dump of all may miss one."""
    try:
        return socket.if_nametoindex(ifname) > 0
    except OSError:
        return False


def _interface_name(pod: PodName) -> str:
    return generated_names.interface(pod.name, POD_IFNAME)


def _record(container: str, pod: PodName, interface: NetworkInterface) -> Record:
    status = interface.status
    return Record(container, *pod, interface.spec.subnet, status.address, status.mac_address)


def _new_endpoint(record: Record, node: str) -> NetworkEndpoint:
    """Build the NetworkEndpoint of a container. Its Pod owns it, so Kubernetes deletes them together."""
    owner = res.OwnerReference(api_version="v1", kind="Pod", name=record.pod, uid=record.uid, controller=True)
    spec = res.NetworkEndpointSpec(
        node_name=node,
        subnet=record.subnet,
        address=record.address,
        mac_address=record.mac,
        pod_ref=res.PodReference(name=record.pod, uid=record.uid, interface=POD_IFNAME),
        host_interface=record.host_ifname,
    )
    name = _interface_name(record.name)
    metadata = res.ObjectMeta(name=name, namespace=record.namespace, owner_references=(owner,))
    return NetworkEndpoint(metadata=metadata, spec=spec)
