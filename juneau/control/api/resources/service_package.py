"""ServicePackage: the services of a package whose workers a team runs as a DaemonSet."""

from __future__ import annotations

from graphlib import CycleError, TopologicalSorter
from typing import Annotated, ClassVar, Literal, Self, TypeAlias

from pydantic import Field

from juneau.control.api.resources.meta import (
    AGE,
    Column,
    CustomResource,
    HostAddress,
    Label,
    Name,
    ObjectMeta,
    Registration,
    Status,
    StrictModel,
)
from juneau.model import addressing
from juneau.model.service_declaration import MOST_WORKERS, DeclaredPackage, DeclaredService

_Text: TypeAlias = Annotated[str, Field(max_length=128 << 10)]
"""A text for a container's variable or command. Linux starts no program with a longer one."""


class PodFile(StrictModel):
    path: Annotated[str, Field(max_length=4096, pattern="^/.")]
    """The path of the file in the containers."""
    text: _Text
    """Its content."""


class ServiceDeclaration(StrictModel):
    name: Name
    """The name of the service, which is also its key in spec.virtualServices of Vpcs and Subnets."""
    offset: Annotated[int, Field(ge=0, le=2**16)] | None = None
    """The position of its address in each Subnet. Default: each Subnet chooses a free address."""
    link_local_address: HostAddress | None = None
    """A further address in each Subnet in which it runs. It must be in 169.254.0.0/16, and outside
    169.254.77.0/24."""
    disabled_by_default: bool = False
    """Whether it runs only where its setting `enabled` is true."""
    chooses_subnets: bool = False
    """Whether its own code decides in which Subnets it runs."""
    pod_env: Annotated[dict[str, _Text], Field(max_length=256)] = Field(default_factory=dict)
    """Environment variables that new Pods get in the Subnets in which it runs."""
    pod_file: PodFile | None = None
    """A file that these Pods get."""
    settings_schema: Annotated[str, Field(max_length=1 << 20)] = ""
    """The JSON Schema of its settings, as text. Default: it has only the setting `enabled`."""

    def declared(self) -> DeclaredService:
        file = addressing.PodFile(self.pod_file.path, self.pod_file.text) if self.pod_file else None
        is_enabled = not self.disabled_by_default
        env = _in_order(self.pod_env)
        return DeclaredService(
            self.name, self.offset, file, env, is_enabled, self.settings_schema, self.chooses_subnets
        )


def _in_order(env: dict[str, str]) -> dict[str, str]:
    """Put each variable after those that it names as `$(NAME)`, because Kubernetes expands only earlier ones.
    The API server does not keep the order of a map.
    """
    named = {name: [each for each in env if f"$({each})" in env[name] and each != name] for name in env}
    try:
        return {name: env[name] for name in TopologicalSorter(named).static_order()}
    except CycleError:  # no order could expand them
        return env


class ServicePackageSpec(StrictModel):
    namespace: Label
    """The namespace of the workers' Pods. It must enforce the Pod Security level `restricted`, and belong to
    no tenant."""
    services: Annotated[tuple[ServiceDeclaration, ...], Field(min_length=1, max_length=64)]
    """The package's services, as `juneau manifests` derives them from its code."""
    workers: Annotated[int, Field(ge=1, le=MOST_WORKERS)] = 1
    """The number of workers on each node, over which the Vpcs are spread. A change resets the package's
    connections."""
    metrics: bool = False
    """Whether each node's /metrics shows what the package registers with prometheus_client."""
    state_directory: bool = False
    """Whether each node keeps the directory /var/lib/juneau/state/NAME for the workers' user."""
    identity_services: Annotated[tuple[Annotated[str, Field(max_length=21)], ...], Field(max_length=8)] = ()
    """The link-local or metadata addresses that workers may reach over TCP, each as ADDRESS:PORT. For
    example, the agent of EKS Pod Identity is at 169.254.170.23:80."""


class ServicePackage(CustomResource):
    """Declares the services of a Python package, whose name it has. Only a cluster admin may write it,
    because it adds variables and files to tenants' Pods. `juneau manifests admin` prints it."""

    plural: ClassVar[str] = "servicepackages"
    columns: ClassVar[tuple[Column, ...]] = (
        Column("Namespace", ".spec.namespace"),
        Column("Workers", ".spec.workers", type="integer"),
        AGE,
    )
    registration: ClassVar[Registration] = Registration(
        admission="juneau.control.api.admission.service_packages:validate_service_package"
    )
    kind: Literal["ServicePackage"] = "ServicePackage"
    metadata: ObjectMeta
    spec: ServicePackageSpec
    """The desired state."""
    status: Status = Field(default_factory=Status)
    """It stays empty. The Pod of each node daemon has a condition with the package's state on that node."""

    @classmethod
    def of(cls, package: DeclaredPackage) -> Self:
        """Raises ValidationError."""
        services = [
            ServiceDeclaration(
                name=each.name,
                offset=each.offset,
                link_local_address=package.link_local.get(each.name),
                disabled_by_default=not each.enabled,
                chooses_subnets=each.chooses_subnets,
                pod_env=dict(each.pod_env),
                pod_file=each.pod_file and PodFile(path=each.pod_file.path, text=each.pod_file.text),
                settings_schema=each.settings_schema,
            )
            for each in package.services
        ]
        spec = ServicePackageSpec(
            namespace=package.worker_namespace,
            services=tuple(services),
            workers=package.workers,
            metrics=package.exports_metrics,
            state_directory=package.has_state,
            identity_services=package.identity_services,
        )
        return cls(metadata=ObjectMeta(name=package.name), spec=spec)

    def declared(self) -> DeclaredPackage:
        spec = self.spec
        return DeclaredPackage(
            self.name,
            spec.namespace,
            tuple(each.declared() for each in spec.services),
            spec.workers,
            spec.metrics,
            spec.state_directory,
            {each.name: each.link_local_address for each in spec.services if each.link_local_address},
            spec.identity_services,
        )
