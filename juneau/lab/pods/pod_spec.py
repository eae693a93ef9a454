"""The fields of a Pod that a lab honours. A node of a cluster keeps fewer (`resources/core.py`)."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Annotated, Any, Literal, TypeAlias

from pydantic import AfterValidator, Field

from juneau.control.api.resources.core import ContainerPort, DnsConfig, PodSpec
from juneau.control.api.resources.meta import Label, Lenient, Subdomain


def is_inside(path: str) -> bool:
    """Return whether a path stays in the volume from which it starts."""
    return not (path.startswith("/") or ".." in path.split("/") or "\0" in path)


def _inside(path: str) -> str:
    if not is_inside(path) or not path.strip("./"):
        raise ValueError(f"{path!r} is not a path inside the volume")
    return path


Mode: TypeAlias = Annotated[int, Field(ge=0, le=0o777)]
Seconds: TypeAlias = Annotated[int, Field(ge=0)]
"""0 stands for the default, as in Kubernetes."""
InnerPath: TypeAlias = Annotated[str, AfterValidator(_inside)]


class Source(Lenient):
    """Names a ConfigMap or a Secret."""

    name: str
    optional: bool = False


class KeySource(Source):
    key: str


class FieldSource(Lenient):
    field_path: str


class ResourceSource(Lenient):
    container_name: str = ""
    resource: Annotated[str, Field(pattern=r"^(limits|requests)\.")]
    divisor: str | float = "1"


class ValueSource(Lenient):
    config_map_key_ref: KeySource | None = None
    secret_key_ref: KeySource | None = None
    field_ref: FieldSource | None = None
    resource_field_ref: ResourceSource | None = None


class Variable(Lenient):
    name: Annotated[str, Field(pattern="^[ -<>-~]+$")]
    value: str = ""
    value_from: ValueSource | None = None


class Variables(Lenient):
    prefix: Annotated[str, Field(pattern="^[ -<>-~]*$")] = ""
    config_map_ref: Source | None = None
    secret_ref: Source | None = None


class Mount(Lenient):
    name: Label
    mount_path: str
    read_only: bool = False
    sub_path: str = ""
    sub_path_expr: str = ""


class Command(Lenient):
    command: Annotated[list[str], Field(min_length=1)]


class TcpCall(Lenient):
    host: str = ""
    port: int | str


class Header(Lenient):
    name: str
    value: str = ""


class HttpCall(TcpCall):
    path: str = "/"
    scheme: Literal["HTTP", "HTTPS"] = "HTTP"
    http_headers: list[Header] = Field(default_factory=list)


class Probe(Lenient):
    exec: Command | None = None
    http_get: HttpCall | None = None
    tcp_socket: TcpCall | None = None
    initial_delay_seconds: Seconds = 0
    period_seconds: Seconds = 0
    timeout_seconds: Seconds = 0
    success_threshold: Seconds = 0
    failure_threshold: Seconds = 0


class Container(Lenient):
    name: Label
    image: str = ""
    command: list[str] = Field(default_factory=list)
    args: list[str] = Field(default_factory=list)
    env: list[Variable] = Field(default_factory=list)
    env_from: list[Variables] = Field(default_factory=list)
    working_dir: str = ""
    volume_mounts: list[Mount] = Field(default_factory=list)
    ports: list[ContainerPort] = Field(default_factory=list)
    resources: dict[str, Any] = Field(default_factory=dict)
    restart_policy: Literal["", "Always", "OnFailure", "Never"] = ""
    startup_probe: Probe | None = None
    readiness_probe: Probe | None = None
    liveness_probe: Probe | None = None

    def port_of(self, port: int | str) -> int:
        """Return the number of a port that a probe names; 0: there is none."""
        if isinstance(port, int):
            return port if 0 < port < 1 << 16 else 0
        return next((each.container_port for each in self.ports if each.name == port), 0)


class Item(Lenient):
    key: str
    path: InnerPath
    mode: Mode | None = None


class Files(Lenient):
    """The keys of a ConfigMap or a Secret, as files."""

    name: str = ""
    secret_name: str = ""
    optional: bool = False
    items: list[Item] = Field(default_factory=list)
    default_mode: Mode = 0o644


class FieldItem(Lenient):
    path: InnerPath
    mode: Mode | None = None
    field_ref: FieldSource | None = None
    resource_field_ref: ResourceSource | None = None


class FieldFiles(Lenient):
    items: list[FieldItem] = Field(default_factory=list)
    default_mode: Mode = 0o644


class Projection(Lenient):
    config_map: Files | None = None
    secret: Files | None = None
    downward_api: Annotated[FieldFiles | None, Field(alias="downwardAPI")] = None


class Projected(Lenient):
    sources: list[Projection] = Field(default_factory=list)
    default_mode: Mode = 0o644


class Claim(Lenient):
    claim_name: Subdomain
    read_only: bool = False


class EmptyDir(Lenient):
    pass


class Volume(Projection):
    name: Label
    empty_dir: EmptyDir | None = None
    projected: Projected | None = None
    persistent_volume_claim: Claim | None = None

    @property
    def is_supported(self) -> bool:
        """One without a type is an emptyDir."""
        return not self.model_extra

    @property
    def projections(self) -> list[Projection]:
        return self.projected.sources if self.projected else [self]


class Spec(Lenient):
    init_containers: list[Container] = Field(default_factory=list)
    containers: list[Container] = Field(default_factory=list)
    volumes: list[Volume] = Field(default_factory=list)
    restart_policy: Literal["", "Always", "OnFailure", "Never"] = ""
    enable_service_links: bool = True
    host_network: bool = False
    hostname: str = ""
    subdomain: str = ""
    dns_policy: str = ""
    dns_config: DnsConfig = Field(default_factory=DnsConfig)

    @classmethod
    def of(cls, spec: PodSpec) -> Spec:
        """Raises ValidationError."""
        return cls.model_validate(spec.model_dump(by_alias=True, exclude_unset=True, exclude_none=True))

    @property
    def all_containers(self) -> Iterator[Container]:
        yield from self.init_containers
        yield from self.containers

    @property
    def mounted_volumes(self) -> list[Volume]:
        names = {mount.name for container in self.all_containers for mount in container.volume_mounts}
        return [volume for volume in self.volumes if volume.name in names]
