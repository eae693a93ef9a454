"""The class `ServiceNetwork`: its nodes, VPCs and Pods, and how errors of services fail a test."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import sys
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from functools import partial
from ipaddress import IPv4Address, IPv4Network
from itertools import count
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory
from types import TracebackType
from typing import Any, Final, cast
from uuid import UUID

from juneau.model import addressing
from juneau.model.cluster import ClusterView, Item, Pod, Subnet, Vpc
from juneau.model.dns_aliases import aliases_of
from juneau.model.link_local_service_addresses import parse_addresses
from juneau.model.pod_identity import PodIdentity
from juneau.netstack.aio import AsyncStack
from juneau.netstack.types import Link, Micros, Misuse
from juneau.services import ServiceError, readiness, secret_files
from juneau.services.framework import CannotRun
from juneau.services.metrics import Metrics
from juneau.sockets import scoped_socket
from juneau.testing.handler_checks import OUTLIVED_S, ServiceDefect, defect
from juneau.testing.network import Host, Network
from juneau.testing.network.aio.loop_methods import NetworkLoop
from juneau.testing.network.faults import Crash, Fault
from juneau.testing.network.hosts.getaddrinfo import Resolver
from juneau.testing.network.scheduler.deterministic_task_hashes import describe
from juneau.testing.network.scheduler.loop import CURRENT_BOOT, is_on_crashed_host
from juneau.testing.services import state_variable
from juneau.testing.services.node import Cluster, Node, PodPath, new_worker
from juneau.testing.services.secret_directory import SecretDirectory
from juneau.testing.services.sources import ServiceSource
from juneau.worker import members
from juneau.worker.host import (
    binding_table,
    life_cycle,
    port_table,
    service_checks,
    service_manager,
    standalone,
)
from juneau.worker.servers.apps import ProgramService
from juneau.worker.servers.loop import ServiceLoop
from juneau.worker.servers.process import prepare
from juneau.worker.servers.task_exits import watch_if_of_start

CIDR: Final = "10.80.0.0/24"
"""The address range of a VPC's only Subnet, unless `ServiceNetwork.vpc` is given others."""
FIRST_POD: Final = 10
"""The offset within a Subnet from which Pods get their addresses by default: 10.80.0.10 in 10.80.0.0/24."""
FIRST_VNI: Final = 100
_FIRST_NODE: Final = "node"
_HOST_LOGS: Final = service_manager.log, binding_table.log
LOGS: Final = *_HOST_LOGS, life_cycle.log, port_table.log
"""The loggers to which a node reports errors of services."""


class _Loop(ServiceLoop, NetworkLoop):  # type: ignore[misc]
    """The simulated event loop of a `ServiceNetwork`. As in a real node's worker process, a socket that a
    service opens is on the stack of the VPC that it serves.
    """

    secret_directory: SecretDirectory | None = None

    def _poll(self) -> None:
        if self.secret_directory is not None:
            self.secret_directory.update()  # a service may have kept a path, and the test changed its value
        super()._poll()

    def create_task(self, coro: Any, **options: Any) -> asyncio.Task[Any]:
        task = super().create_task(coro, **options)
        watch_if_of_start(task)
        return task


class ServiceNetwork(Network):
    """A network with nodes on which services run, and with Pods in VPCs.

    `run` raises the error of a handler, a start or a `stop` at once, except for those in `may_raise`. There,
    `TimeoutError` allows a start that hangs. When the network closes, an OSError or a timeout of `stop` is
    only logged. `options` are the arguments of `Network`.

    Pods reach a service by its name. For a program without a class, that is the name of its function or file,
    or `app` for an application object. Only services reach the hosts that `host` adds. With the setting
    `{"dns": {"aliases": {NAME: SERVICE}}}` of a VPC, its Pods also reach SERVICE as NAME.

    `net.node` is named `node`, and `net.nodes` has all nodes. Each is a host for links and faults, with its
    own `state_dir` and `metrics`. If a node crashes, its state directory survives, and its Pods and the other
    nodes go on. A temporary state directory lasts until the network closes.
    """

    node: Node
    """The first of `nodes`. Pods are on it, unless `pod` names another."""
    metrics: Metrics
    """The metrics of the services on the first node."""
    loop_class = _Loop
    socket_class = staticmethod(scoped_socket.class_for)
    on_lookup = staticmethod(scoped_socket.on_lookup)

    def __init__(
        self,
        *services: Any,
        may_raise: type[Exception] | tuple[type[Exception], ...] = (),
        secrets: Mapping[str, bytes] | None = None,
        link_local: Mapping[str, str] | None = None,
        state_dir: str | os.PathLike[str] | None = None,
        **options: Any,
    ) -> None:
        """Start the services on the first node. If one fails to start, raise its error.

        Each is what `load_service` takes: a `VpcService` or its class, a handler function, a web
        application, a function that runs a server, or the name of one of these as `FILE_OR_MODULE:NAME`. A
        class, or a function that returns a service, is called at each start of each node. `link_local` maps
        names of services to their link-local addresses.
        """
        self.secrets = dict(secrets or {})
        """The secrets that services get from their methods `read_secret` and `secret_path`, by key. Change
        an entry to rotate a secret.
        """
        self._secret_directory = SecretDirectory(self._checked_secrets)
        self.identities: dict[Host, PodIdentity | None] = {}
        """The identity (namespace, name, ServiceAccount, labels …) that services see for each Pod's host.
        With None, they cannot identify that Pod. Replace an entry to change what they see.
        """
        self._paths: dict[str, PodPath] = {}
        self._link_local = parse_addresses(link_local or {})
        self.view = ClusterView(node=_FIRST_NODE)
        """The cluster's objects, such as VPCs, Subnets and Pods, as the services on the first node see them.
        Change them with `ServiceNetwork.put`.
        """
        self.nodes: dict[str, Node] = {}
        """The hosts on which the services run, by name."""
        self._may_raise = may_raise
        self._is_closing = False
        with contextlib.ExitStack() as self._undo:
            self.state_dir = self._make_state_dir(state_dir)
            """The `state_dir` of the services on the first node. The default is temporary."""
            self._undo.callback(setattr, readiness.OF_PROCESS, "reason", "")  # the next test starts ready
            self._undo.callback(self._secret_directory.close)
            self._prepare(hides_arguments=False)
            with new_worker():
                self._start(services, options)
            try:
                self._update()
            except BaseException:
                self.close()
                raise
            self._undo = self._undo.pop_all()

    def _make_state_dir(self, given: str | os.PathLike[str] | None) -> Path:
        directory = Path(given or self._undo.enter_context(TemporaryDirectory(prefix="juneau-")))
        directory.mkdir(parents=True, exist_ok=True)
        return directory

    def _prepare(self, *, hides_arguments: bool) -> None:
        state = self.state_dir.absolute()
        self._undo.enter_context(prepare(state, hides_arguments=hides_arguments, patches_sockets=False))

    def _start(self, services: tuple[Any, ...], options: dict[str, Any]) -> None:
        self._sources = [ServiceSource(service) for service in services]
        instances = [source.first for source in self._sources]
        if any(isinstance(each, ProgramService) for each in instances):
            self._prepare(hides_arguments=True)
        self._claims = tuple(map(members.claim_of, instances))
        self._services_known = {claim.name for claim in self._claims}
        unknown = self._link_local.keys() - self._services_known
        if unknown:
            raise Misuse(f"link_local: no service {', '.join(sorted(unknown))} runs here")
        self._names_of: dict[str, Resolver] = defaultdict(lambda: Resolver(self._names.impairments))
        """The table of host names in which the Pods of each Subnet look up names, by the Subnet's name."""
        self._pods: dict[Host, Pod] = {}
        """The Pod of each simulated host that runs one.

        An entry outlasts the removal of its Pod from the cluster. It is dropped when a new Pod gets the name
        or the address, or when `delete_vpc` deletes the Pod's VPC.
        """
        self._randoms: dict[str, Random] = {}
        self._last_vpc_id = 0
        self._last_vni = FIRST_VNI
        service_checks.check(instances)
        self._errors = _ErrorFilter(self)
        super().__init__(**{"mtu": Link().mtu, **options})
        self.loop.set_exception_handler(self._on_loop_error)
        assert isinstance(self.loop, _Loop)
        self.loop.secret_directory = self._secret_directory
        self.node = self._add_node(_FIRST_NODE, self.state_dir, self.view, self._sources)
        self.node._host_services(instances)
        self.metrics = self.node.metrics
        for log in LOGS:
            log.addFilter(self._errors)

    # Nodes, VPCs and Pods

    def add_node(self, name: str, *, state_dir: str | os.PathLike[str] | None = None) -> Node:
        """Add a node with its own instances of the services. Without `state_dir`, it gets a temporary one.

        The node is refused if it would share an application object, or a mutable attribute of an instance.

        In the code of a node, `self.state_dir` and JUNEAU_SERVICE_STATE name the directory of that node. That
        includes its threads, and programs that it starts with `subprocess`. C code and `os.system` get the
        directory of the first node.
        """
        for source in self._sources:
            source.check_again(f"add node {name}", "share its state between nodes")
        directory = self._make_state_dir(state_dir)
        for other in self.nodes.values():
            if directory.samefile(other.state_dir):
                raise Misuse(f"add node {name}: node {other.name} has the state directory {directory}")
        view = ClusterView(node=name, namespaces=self.view.namespaces, domain=self.view.domain)
        for item in self.view.items():
            view.put(item)
        node = self._add_node(name, directory, view, [source.for_another_node() for source in self._sources])
        self._undo.enter_context(state_variable.per_node())
        self._update(node)
        return node

    def _add_node(self, name: str, state_dir: Path, view: ClusterView, sources: list[ServiceSource]) -> Node:
        cluster = Cluster(
            self._link_local,
            self._read_secret,
            self._locate_secret,
            self._paths,
            self._random_of,
            self._update,
        )
        create = partial(Node, cluster=cluster, state_dir=state_dir, view=view, sources=sources)
        self.nodes[name] = cast(Node, self._add_host(name, self._addresses(()), self._names, create=create))
        return self.nodes[name]

    def vpc(self, name: str, *cidrs: str, **fields: Any) -> Vpc:
        """Add a VPC with a Subnet for each of `cidrs`, or with the one Subnet 10.80.0.0/24 if none is given.
        Return the VPC.

        `fields` are further fields of the class `Vpc`, such as `settings={"greet": {…}}`, or the `vpc_id` of
        a deleted VPC. Raise ServiceError if a service cannot run in one of these Subnets.
        """
        if name in self.view.vpcs:
            raise Misuse(f"vpc {name!r} exists already (to change it, use put)")
        defaults: dict[str, Any] = {"vpc_id": self._last_vpc_id + 1, "uid": self._new_uid(f"vpc {name}")}
        vpc = Vpc(name, **(defaults | fields))
        holder = self.view.vpc_by_id.get(vpc.vpc_id)
        if holder:
            raise Misuse(f"vpc {name!r}: vpc {holder.name} has the id {vpc.vpc_id} (delete it first)")
        subnets = [self._subnet(name, n, IPv4Network(cidr)) for n, cidr in enumerate(cidrs or (CIDR,), 1)]
        self.put(vpc, *subnets)
        return vpc

    def delete_vpc(self, name: str) -> Vpc:
        """Delete a VPC with its Subnets and Pods, which are powered off for good. Return the VPC.

        Another can then get its name and its id, as on a cluster: `net.vpc(old.name, vpc_id=old.vpc_id)`.
        """
        if name not in self.view.vpcs:
            raise Misuse(f"delete vpc {name!r}: there is no such VPC")
        vpc = self.view.vpcs[name]
        subnets = list(self.view.subnets_by_vpc.get(name, {}).values())
        for host, pod in tuple(self._pods.items()):
            if pod.vpc == name:
                self._retire(host)
        self.remove(*(pod for pod in self.view.pods.values() if pod.vpc == name), *subnets, vpc)
        return vpc

    def pod(
        self,
        vpc: str,
        address: str | None = None,
        *,
        name: str = "",
        namespace: str = "default",
        service_account: str = "default",
        labels: Mapping[str, str] | None = None,
        node: Node | str = _FIRST_NODE,
    ) -> Host:
        """Add a Pod to a VPC and a node, which are created if they do not exist. Return the Pod's host.

        By default, its address is the first free one from offset 10 of the VPC's first Subnet on, such as
        10.80.0.10, also if Pods of other VPCs have it. Its host is named `name`, or "name.namespace" if that
        is taken. If a Pod that was removed had the same address in this VPC, or the same name and namespace,
        the old Pod's host is powered off for good.
        """
        if isinstance(node, str):
            node = self.nodes.get(node) or self.add_node(node)
        if vpc not in self.view.vpcs:
            self.vpc(vpc)
        name = name or self._free_pod_name(vpc)
        if (namespace, name) in self.view.pods:
            raise Misuse(f"pod {namespace}/{name}: the name is taken (remove that Pod first)")
        subnet, ip = self._place(vpc, address)
        for host, old in tuple(self._pods.items()):
            is_successor = (old.namespace, old.name) == (namespace, name) or (old.vpc, old.ip) == (vpc, ip)
            if is_successor and (old.namespace, old.name) not in self.view.pods:
                self._retire(host)
        pod = self._add_pod_host(namespace, name, subnet, ip, node)
        uid = self._new_uid(pod.name)
        labels = dict(labels or {})
        self.identities[pod] = PodIdentity(namespace, name, uid, service_account, node.name, labels)
        path = PodPath(pod.name)
        path.subnet_id = subnet.vni
        path.identify = lambda: self.identities.get(pod)
        self._paths[pod.name] = path
        mac = addressing.pod_mac(ip)
        self._pods[pod] = Pod(namespace, name, vpc, subnet.name, ip, mac, labels, node=node.name)
        node._emptied_vpcs.discard(self.view.vpcs[vpc].vpc_id)
        self.put(self._pods[pod])
        return pod

    def delete_pod(self, pod: Host) -> None:
        """Delete a Pod, which is powered off for good. Its connections to services end at once, with
        ConnectionAbortedError, as on a node.

        If its node has no other Pod of that VPC, the services stop there for the VPC, as on a cluster. The
        next such Pod gets new objects and applications.
        """
        if pod not in self._pods:
            raise Misuse(f"delete pod {pod.name}: it is no Pod, or was deleted already")
        deleted = self._pods[pod]
        self._retire(pod)

        neighbours = {
            key
            for key, other in self.view.pods.items()
            if (other.vpc, other.node) == (deleted.vpc, deleted.node)
        }
        if deleted.vpc in self.view.vpcs and neighbours <= {(deleted.namespace, deleted.name)}:
            self.nodes[deleted.node]._emptied_vpcs.add(self.view.vpcs[deleted.vpc].vpc_id)
        self.remove(deleted)

    def _free_pod_name(self, vpc: str) -> str:
        pod_count = sum(pod.vpc == vpc for pod in self.view.pods.values())
        names = (f"{vpc}-pod-{number}" for number in count(pod_count + 1))
        return next(name for name in names if name not in self.hosts)

    def _add_pod_host(self, namespace: str, name: str, subnet: Subnet, ip: IPv4Address, node: Node) -> Host:
        names = self._names_of[subnet.name]
        is_taken = name in self.hosts or any(
            pod.hostname == name and pod.names is names for pod in self._pods
        )
        host = self._add_host(
            f"{name}.{namespace}" if is_taken else name,
            (int(ip),),
            names,
            vpc=subnet.vpc,
            create=_PodHost,
        )
        host.hostname = name
        if name not in names:
            names.add(name, host.ips)
        # Links and faults must also apply to a stack that a service needs only later.
        interface = node._interface(subnet.vpc)
        if interface not in node.interfaces:
            node.interfaces.append(interface)
        self.wire.nodes[host.name] = node.name
        return host

    def _new_uid(self, name: str) -> str:
        return str(UUID(bytes=self._random_of(name).randbytes(16), version=4))

    def _random_of(self, name: str) -> Random:
        """Return the seeded random generator for the name of a cluster object, such as a VPC, or of a node's
        stack.

        A later object of the same name continues the sequence, so it gets another uid or secret.
        """
        if name not in self._randoms:
            self._randoms[name] = Random(f"{self.seed}/{name}")
        return self._randoms[name]

    def _retire(self, host: Host) -> None:
        pod = self._pods.pop(host)
        self.identities[host] = None
        self._paths[host.name].alive = False
        self.nodes[pod.node]._remove_path(pod.vpc, self._paths[host.name])
        self._remove_host(host)

    def put(self, *items: Item) -> None:
        """Add objects to the cluster, or replace those of the same name, and reconcile the services.

        Within a run, this happens in the next iteration of the event loop.

        The objects are those of `juneau.model.cluster`, as in `net.put(dataclasses.replace(vpc,
        settings=…))`.
        """
        for item in items:
            if isinstance(item, Vpc | Subnet):
                self._check_settings(item)
            if isinstance(item, Vpc):
                self._last_vpc_id = max(self._last_vpc_id, item.vpc_id)
            elif isinstance(item, Subnet):
                self._last_vni = max(self._last_vni, item.vni)
            version = self._next_version(item) if isinstance(item, Vpc) else item
            for node in self.nodes.values():
                node._view.put(version)
        self._update()

    def _check_settings(self, item: Vpc | Subnet) -> None:
        unknown = set(item.settings) - self._services_known
        if "dns" in unknown and set(item.settings["dns"]) == {"aliases"}:
            # Lookups are simulated, so aliases work without the DNS service, which would check them.
            unknown.remove("dns")
            _check_aliases(item)
        if unknown:
            raise Misuse(f"settings of {item.name}: no service {', '.join(sorted(unknown))} runs here")

    def _next_version(self, vpc: Vpc) -> Vpc:
        """Return `vpc` as it is to be stored, and remove a different VPC of the same name.

        Without a uid, `vpc` is a new version of the VPC that has its name. With another uid, it replaces that
        VPC.
        """
        known = self.view.vpcs.get(vpc.name)
        if known is not None:
            vpc = replace(vpc, uid=vpc.uid or known.uid)
            if not vpc.is_same(known):
                self.remove(known)
        return vpc

    def remove(self, *items: Item) -> None:
        """Remove objects of the cluster, such as a VPC, and reconcile the services."""
        for item in items:
            for node in self.nodes.values():
                node._remove(item)
        self._update()

    def _subnet(self, vpc: str, number: int, cidr: IPv4Network) -> Subnet:
        return standalone.subnet(f"{vpc}-subnet-{number}", vpc, self._last_vni + number, cidr, self._claims)

    def _place(self, vpc: str, address: str | None) -> tuple[Subnet, IPv4Address]:
        """Return the Subnet and the address for a new Pod of `vpc`.

        Without `address`, take the first free one from offset 10 of the VPC's first Subnet on. Raise Misuse
        if none is free, or if `address` is reserved or in no Subnet of the VPC.
        """
        if address is None:
            subnet = next(iter(self.view.subnets_by_vpc[vpc].values()))
            taken = self._owners(subnet).keys() | {
                pod.ip for pod in self.view.pods.values() if pod.vpc == vpc
            }
            for ip in subnet.cidr.hosts():
                if ip >= subnet.cidr.network_address + FIRST_POD and ip not in taken:
                    return subnet, ip
            raise Misuse(f"pod in vpc {vpc}: no address of {subnet.cidr} is free (pass one)")
        ip = IPv4Address(address)
        found = self.view.subnet_at(vpc, ip)
        if found is None:
            raise Misuse(f"pod {address}: no subnet of vpc {vpc} has this address")
        owners = self._owners(found)
        if ip in owners:
            raise Misuse(f"pod {address}: the address belongs to {owners[ip]}")
        return found, ip

    def _owners(self, subnet: Subnet) -> dict[IPv4Address, str]:
        """Return the addresses of `subnet` that no Pod may have, each with its owner's name for messages,
        such as "the gateway" or "service syslog".
        """
        chosen = {ip: f"service {name}" for name, ip in subnet.services}
        return chosen | dict(addressing.reserved(subnet.cidr, self._claims))

    # The services

    def not_ready(self, pod: Host) -> dict[str, str]:
        """Return why services are not ready in the Subnet and on the node of a Pod, by the name of each such
        service. If the node is down, that is the reason for all services.
        """
        if pod not in self._pods:
            raise Misuse(f"not_ready: {pod.name} is no Pod")
        node = self.nodes[self._pods[pod].node]
        if not node._is_running:
            return dict.fromkeys(sorted(self._services_known), f"node {node.name} is down")
        return node._services.report.not_ready(self._pods[pod].subnet)

    def _check_fault(self, fault: Fault) -> None:
        super()._check_fault(fault)
        if isinstance(fault, Crash) and fault.host in self.nodes and fault.until is not None:
            self.nodes[fault.host]._check_restart(f"inject {fault}")

    def _locate_secret(self, key: str) -> Path:
        return self._secret_directory.locate(key)

    def _read_secret(self, key: str) -> bytes:
        secrets = self._checked_secrets()
        return secrets[key] if key in secrets else secret_files.missing(key)

    def _checked_secrets(self) -> Mapping[str, bytes]:
        for key, value in self.secrets.items():
            if not isinstance(value, bytes):
                raise Misuse(f"ServiceNetwork: secrets[{key!r}] is {type(value).__name__}, allowed bytes")
        return self.secrets

    def _update(self, only: Node | None = None) -> None:
        """Make the services listen in the Subnets that enable them, on all nodes that are up, or on the node
        `only`.

        Between runs, this call waits for that and raises the services' errors. During a run, it only starts a
        task, whose error ends the run.
        """
        for node in [only] if only else list(self.nodes.values()):
            if not node.up:
                continue
            task = node.create_task(self._bind(node))
            if self.loop.is_running():
                task.add_done_callback(self.on_boot_done)
                continue
            with self.environment.entered(), contextlib.suppress(asyncio.CancelledError):  # it may crash
                self.loop.run_until_complete(task)
            self.raise_failure()

    async def _bind(self, node: Node) -> None:
        errors = await node._bind(may_raise=self._may_raise, on_placed=partial(self._name_services, node))
        if errors and self._failure is None:
            raise ServiceError(errors)

    def _name_services(self, node: Node) -> None:
        """Let the name and the DNS aliases of each service resolve where it has an address, also while it
        starts or has failed.
        """
        for subnet in self.view.subnets.values():
            vpc = self.view.vpcs.get(subnet.vpc)
            if vpc is not None and vpc.vpc_id in node._emptied_vpcs:  # other nodes may have Pods there
                continue
            resolver = self._names_of[subnet.name]
            addresses = {}
            for service, hosted in node._services.services.items():
                ip = members.address_of(hosted.service, subnet) if subnet.name in hosted.vpcs else None
                addresses[service] = () if ip is None else (int(ip),)
                short_name = f"{service}.{addressing.SERVICES_LABEL}"
                for name in (service, short_name, f"{short_name}.{self.view.domain}"):
                    resolver.put(name, addresses[service])

            aliases = aliases_of(vpc.settings if vpc else {}, subnet.settings)
            resolver.aliases = {name: addresses.get(service, ()) for name, service in aliases.items()}

    def _stack(self, vpc_id: int) -> AsyncStack:
        """Return the first node's stack for a VPC."""
        return self.node._stack(vpc_id)

    def on_error(self, error: BaseException | None, text: str, *, of_handler: bool) -> bool:
        """Fail the run with a service's error, which a real node would only log. `text` is the log message.

        Return False without failing if the error is of a handler, a start or a `stop` (`of_handler`), and an
        instance of `may_raise`. Otherwise return True. An error on a crashed node is ignored.
        """
        if is_on_crashed_host():  # a real node would not have run this code
            return True
        cause = error.__cause__ if isinstance(error, CannotRun) and error.__cause__ else error
        if of_handler and isinstance(cause, self._may_raise):
            return False
        if isinstance(error, Exception):
            error.add_note(text)
            self.fail(error)
        else:
            defect = ServiceDefect(text)
            defect.__cause__ = error  # such as SystemExit, whose traceback has the service's line
            self.fail(defect)
        return True

    def _is_on_node(self) -> bool:
        boot = CURRENT_BOOT.get()
        return boot is not None and boot.host in self.nodes.values()

    def _on_loop_error(self, loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        """Handle an error of a task or protocol that nothing has caught. On a node, it fails the run."""
        if self._is_on_node() and "exception" in context:
            self.on_error(context["exception"], context["message"], of_handler=True)
        else:
            loop.default_exception_handler(context)

    # Running

    def _tasks_of_run(self) -> list[asyncio.Task[Any]]:
        """Return the tasks that are cancelled at the end of a run: those of Pods and those without a host.
        The tasks of nodes and of other hosts outside the VPCs keep running for the next run.
        """

        def is_of_run(task: asyncio.Task[Any]) -> bool:
            host = self.loop.host_of(task)
            return host is None or bool(host.vpc)

        return list(filter(is_of_run, super()._tasks_of_run()))

    @contextlib.contextmanager
    def stall(self) -> Iterator[Callable[[Micros | None], bool]]:
        if self._is_on_node():
            raise defect(
                "the service blocks the event loop, and so the clients of all VPCs"
                " (use await, such as asyncio.sleep, or asyncio.to_thread)"
            )
        with super().stall() as step:
            yield step

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        try:
            if error is None:
                for node in list(self.nodes.values()):
                    self._check_handlers(node)
            else:
                self.explain(error)
        finally:
            self.close()

    def _check_handlers(self, node: Node) -> None:
        """Wait up to `OUTLIVED_S` virtual seconds for the node's TCP handlers. Then raise ServiceDefect if
        one still runs although its connection has ended.
        """
        if not node._is_running or not node._registry.running:
            return
        with self.environment.entered():
            self.loop.run_until_complete(asyncio.wait(node._registry.running, timeout=OUTLIVED_S))
        for task, writer in node._registry.running.items():
            if writer.transport.is_closing():
                raise ServiceDefect(
                    f"a handler still runs {OUTLIVED_S:.0f} s after its connection ended:"
                    f" {describe(task, node.name)}"
                )

    def close(self) -> None:
        if self.loop.is_closed():
            return
        self._is_closing = True
        try:
            self._cancel_faults()
            for node in self.nodes.values():
                if node._is_running:
                    with self.environment.entered():
                        self.loop.run_until_complete(node.create_task(node._stop()))
        finally:
            for log in LOGS:
                log.removeFilter(self._errors)
            with self._undo:
                super().close()


def _check_aliases(item: Vpc | Subnet) -> None:
    # Imported here, because only tests with settings need pydantic.
    from juneau.model.virtual_service_settings import InvalidSettings, read
    from juneau.services.built_in.dns.settings import DnsSettings

    try:
        read(DnsSettings, item.settings["dns"])
    except InvalidSettings as error:
        raise Misuse(f"settings of {item.name}: dns.{error}") from None


class _PodHost(Host):
    network: ServiceNetwork

    def restart(self) -> None:
        if self not in self.network._pods:
            raise Misuse(f"restart {self.name}: the Pod was removed, and another has its name or address")
        super().restart()


class _ErrorFilter(logging.Filter):
    """Removes the errors of services from the log, so that the run raises them instead. An error of
    a class in `may_raise` stays in the log.
    """

    def __init__(self, network: ServiceNetwork) -> None:
        super().__init__()
        self._network = network

    def filter(self, record: logging.LogRecord) -> bool:
        if record.levelno < logging.ERROR or not self._network._is_on_node():
            return True

        # A test may end during a partition, or after a database's crash. Then `stop` cannot save its data.
        error = sys.exc_info()[1]
        is_of_final_stop = self._network._is_closing and record.name == life_cycle.log.name
        if is_of_final_stop and _is_io_error(error):
            return True

        text = record.getMessage().partition("\n")[0]
        is_of_host = any(record.name == log.name for log in _HOST_LOGS)
        return not self._network.on_error(error, text, of_handler=not is_of_host)


def _is_io_error(error: BaseException | None) -> bool:
    """Return whether this is an OSError, which includes a timeout, or stands for one."""
    if isinstance(error, BaseExceptionGroup):
        return all(map(_is_io_error, error.exceptions))
    if isinstance(error, OSError):
        return True
    if error is None:
        return False

    # Clients such as redis and httpx raise a class of their own when they catch an OSError. A built-in class
    # in that place, such as NameError, is a bug of the `except` block.
    is_builtin = type(error).__module__ == "builtins"
    return not is_builtin and _is_io_error(error.__cause__ or error.__context__)
