"""Carries out the steps that change the cluster, and records each change in the timeline.

It plays the user, the kubelet and Kubernetes' EndpointSlice controller. Traffic goes on whenever it waits.
"""

import signal
import time
from contextlib import suppress
from dataclasses import replace

from juneau.control.apply import apply
from juneau.control.store.interface import StoreError
from tests.histories.model.addresses import NODES
from tests.histories.model.config import DEFAULT
from tests.histories.model.services import selected_pods
from tests.histories.model.timeline import owning_vpcs
from tests.histories.rig import manifests
from tests.histories.rig.cluster import CONTROLLER
from tests.histories.rig.sandbox import Sandbox
from tests.histories.steps import Finding, Skipped

_TIMEOUT_S = 60
_GRACE_PERIOD = "example.test/grace-period"
"""The embedded store has no grace periods, so this finalizer keeps a terminating Pod."""


class World:
    def __init__(self, cluster, sockets, timeline, traffic):
        self.sandboxes = {}
        """By the Pod's name, also of Pods that do not run yet."""
        self.uids = {}
        """By life."""
        self.faulty = set()
        """The processes that are killed, paused or delayed."""
        self._is_controller_killed = False
        self._cluster = cluster
        self._store = cluster.store
        self._sockets = sockets
        self._timeline = timeline
        self._traffic = traffic
        for node, release in cluster.releases.items():
            if release != "current":
                timeline.put("Previous", node, {})
        timeline.mark_settled()

    # Objects

    def put(self, kind, name, spec):
        if not all(self._timeline.now.get("Vpc", vpc) for vpc in owning_vpcs(kind, spec)):
            raise Skipped("its Vpc is missing")

        async def write():
            live = self._cluster.live(kind, name)
            if live and live.is_deleted:
                raise StoreError("it is still being deleted")
            if not live and kind == "RouteTable" and name == spec["vpc"]:
                raise StoreError("the controller has not created the main table yet")
            await apply(self._store, manifests.written(kind, name, spec))
            return self._cluster.live(kind, name).metadata.uid

        uid = self._write(write)
        self._timeline.put(kind, name, spec)
        self.uids[self._timeline.now.get(kind, name).life] = uid
        if kind == "Service":
            self._cluster.call(self._write_slices())

    def delete(self, kind, name):
        live = self._cluster.live(kind, name)
        if not live:
            raise Skipped("it is missing")
        self._write(lambda: self._store.delete(type(live), live.name, live.namespace))
        self._timeline.delete(kind, name)
        if kind == "Vpc":
            self._timeline.delete("RouteTable", name)

    def label_namespace(self, name, subnet):
        """Set the label `subnet`. With None, remove it, by way of the value `default`."""

        async def write():
            if not self._cluster.live("Namespace", name):
                await self._store.create(manifests.namespace(name, None))
            for value in [subnet] if subnet else [DEFAULT, None]:
                labels = manifests.namespace(name, value).metadata.labels
                await self._store.update(self._cluster.live("Namespace", name).with_metadata(labels=labels))

        self._write(write)
        if subnet:
            self._timeline.label_namespace(name, subnet)
        elif self._timeline.now.get("Namespace", name):
            self._timeline.delete("Namespace", name)

    def move_address(self, address, node):
        if node:
            self._timeline.put("Holder", address, {"node": node})
            self._cluster.move_address(address, node)
        else:
            self._timeline.delete("Holder", address)
            self._cluster.move_address(address)

    def set_routed_cidrs(self, cidrs):
        async def write():
            live = self._cluster.live("Vpc", DEFAULT)
            changed = live.to_json()
            changed["spec"]["routedCIDRs"] = cidrs
            await self._store.update(type(live).model_validate(changed))

        self._write(write)
        if cidrs:
            self._timeline.put("Routed", DEFAULT, {"cidrs": cidrs})
        else:
            self._timeline.delete("Routed", DEFAULT)

    def _write(self, write):
        """Like a user, repeat a refused write once the controller has caught up."""
        with suppress(StoreError):
            return self._cluster.call(write())
        self._wait_for(CONTROLLER)
        try:
            return self._cluster.call(write())
        except StoreError as error:
            raise Skipped(str(error)) from None

    async def _write_slices(self):
        config = self._timeline.now
        for service in config.all("Service"):
            live = self._cluster.live("Service", service.name)
            wanted = manifests.endpoint_slice(live, selected_pods(config, service), self.uids)
            if self._cluster.live("EndpointSlice", service.name):
                await self._store.update(wanted)
            else:
                await self._store.create(wanted)

    # Pods

    def start_pod(self, name, subnet, node, app, address):
        home = self._timeline.now.get("Subnet", subnet)
        if subnet != DEFAULT and not home:
            raise Skipped("its Subnet is missing")
        for other in self.sandboxes.values():
            taken = other.pinned_address, other.pod.address
            if address and other.pod.subnet == subnet and address in taken:
                raise Skipped("its address is taken")

        async def write():
            vpc_id = self._cluster.vpc_id(home.vpc) if home else None
            if vpc_id == 0:
                raise StoreError("its Vpc has no id yet")
            return await self._store.create(manifests.pod(name, subnet, node, app, address, vpc_id))

        created = self._write(write)
        pod = self._timeline.create_pod(name, subnet, node, app)
        self.uids[pod.life] = created.metadata.uid
        self.sandboxes[name] = Sandbox(self._cluster, self._sockets, pod, created.metadata.uid, address)
        self._connect_pods()

    def change_pod(self, name, app, state):
        sandbox = self.sandboxes.get(name)
        if not sandbox or not sandbox.pod.address or sandbox.pod.state == "terminating":
            raise Skipped("it does not run")
        self._update_pod(sandbox, app=app, state=state)

    def stop_pod(self, name):
        if name not in self.sandboxes:
            raise Skipped("it is missing")
        self._sockets.run_until_quiet()
        sandbox = self.sandboxes.pop(name)
        self._timeline.delete("Pod", sandbox.pod.life)
        sandbox.remove(waits=sandbox.pod.node not in self.faulty)
        self._cluster.call(self._remove_pod(name))

    def _starting(self):
        return [sandbox for sandbox in self.sandboxes.values() if not sandbox.pod.address]

    def _connect_pods(self):
        for sandbox in self._starting():
            if address := sandbox.try_to_connect():
                self._traffic.listen(sandbox.pod.life)
                self._update_pod(sandbox, address=address)

    def _update_pod(self, sandbox, **changes):
        sandbox.pod = replace(sandbox.pod, **changes)
        self._timeline.put_pod(sandbox.pod)
        self._cluster.call(self._write_pod(sandbox.pod))

    async def _write_pod(self, pod):
        live = self._cluster.live("Pod", pod.name)
        live = await self._store.update(live.with_metadata(labels=live.metadata.labels | pod.labels))
        live = await self._store.update_status(live.model_copy(update={"status": manifests.pod_status(pod)}))
        if pod.state == "terminating":
            await self._store.update(live.with_metadata(finalizers=(_GRACE_PERIOD,)))
            await self._store.delete(type(live), live.name, live.namespace)
        await self._write_slices()

    async def _remove_pod(self, name):
        live = self._cluster.live("Pod", name)
        if live.is_deleted:
            await self._store.update(live.with_metadata(finalizers=()))
        else:
            await self._store.delete(type(live), live.name, live.namespace)
        await self._write_slices()

    # Faults. Each lasts until `heal`.

    def kill(self, process):
        self.faulty.add(process)
        if process == CONTROLLER:
            self._is_controller_killed = True
            self._cluster.stop_controller()
        else:
            self._cluster.kill_daemon(process)

    def pause(self, node):
        if node not in self._cluster.daemons:
            raise Skipped("it is killed")
        self.faulty.add(node)
        self._cluster.daemons[node].send_signal(signal.SIGSTOP)

    def delay(self, process, kind, expires):
        self.faulty.add(process)
        self._cluster.links[process].delayed.add(kind)
        self._cluster.links[process].expires = expires

    def heal(self):
        for process in self.faulty:
            self._cluster.links[process].delayed.clear()
            if process in self._cluster.daemons:
                self._cluster.resume_daemon(process)
            elif process in NODES:
                self._cluster.start_daemon(process)
        if self._is_controller_killed:
            self._cluster.restart_controller()
        self._is_controller_killed = False
        self.faulty.clear()

    def roll_out(self, node, release):
        """As a DaemonSet with a surge does, start the new daemon, and then end the old one."""
        if node in self.faulty:
            raise Skipped("the node has a fault")
        if self._cluster.releases[node] == release:
            return

        def takeovers():
            return self._cluster.log(node).read_text().count("the services of this daemon answer")

        old = self._cluster.daemons[node]
        before = takeovers()
        self._cluster.releases[node] = release
        if release != "current":
            self._timeline.put("Previous", node, {})
        self._cluster.start_daemon(node)
        try:
            self._wait_until(lambda: takeovers() > before, lambda: f"no new daemon takes over on {node}")
            old.terminate()
            self._wait_until(lambda: old.poll() is not None, lambda: f"the old daemon of {node} goes on")
        finally:
            old.kill()
            old.wait()
        if release == "current":
            self._timeline.delete("Previous", node)
        else:
            self._cluster.stop_worker(node)

    # Waiting

    def wait(self):
        """Let the processes without a fault catch up."""

        def due_pods():
            due = [each for each in self._starting() if each.pod.node not in self.faulty]
            return {each.pod.life: each.last_answer for each in due}

        if CONTROLLER not in self.faulty:
            self._wait_until(lambda: not due_pods(), lambda: f"Pods do not start: {due_pods()}")
        for process in CONTROLLER, *NODES:
            self._wait_for(process)

    def _wait_for(self, process):
        if process not in self.faulty:
            self._wait_until(lambda: self._cluster.is_idle(process), lambda: f"{process} does not catch up")

    def _wait_until(self, is_done, describe_failure):
        deadline = time.monotonic() + _TIMEOUT_S
        while not is_done():
            if time.monotonic() > deadline:
                raise Finding(describe_failure())
            self._connect_pods()
            self._traffic.run_briefly()

    def delete_everything(self):
        """Leave an empty cluster for the next history."""
        self.heal()
        for name in list(self.sandboxes):
            self.stop_pod(name)
        for name in self._timeline.now.names("Namespace"):
            self.label_namespace(name, None)
        for address in self._timeline.now.names("Holder"):
            self.move_address(address, None)
        self.set_routed_cidrs([])
        for node in self._timeline.now.names("Previous"):
            self._timeline.delete("Previous", node)

        def left():
            config = self._timeline.now
            return [(kind, name) for kind in reversed(config.kinds) for name in config.names(kind)]

        def delete_unused():
            for kind, name in left():
                with suppress(Skipped):  # admission refuses it while another object needs it
                    self.delete(kind, name)
            return not left()

        self._wait_until(delete_unused, lambda: f"objects cannot be deleted: {left()}")
        self.wait()
        self._cluster.restart_controller()  # it forgets which addresses it must not reuse yet
