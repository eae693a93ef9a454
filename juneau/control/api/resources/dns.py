"""DNSZone and DNSRecord: names that only Pods of one Vpc can resolve."""

from __future__ import annotations

from ipaddress import IPv4Address
from typing import Annotated, ClassVar, Final, Literal, TypeAlias

from pydantic import AfterValidator, BeforeValidator, Field, WithJsonSchema

from juneau.control.api.resources.core import Pod
from juneau.control.api.resources.label_selectors import LabelSelector
from juneau.control.api.resources.meta import (
    DNS_NAME,
    IMMUTABLE,
    READY,
    REASON_AND_AGE,
    Address,
    CelRule,
    Column,
    CustomResource,
    DnsName,
    Key,
    Label,
    Name,
    ObjectMeta,
    ReferenceField,
    Registration,
    Status,
    StrictModel,
)
from juneau.control.api.resources.unknown_values import EXTENSIBLE
from juneau.model.cluster import CLUSTER_DOMAIN

APEX: Final = "@"
"""The name of a DNSRecord that stands for the domain of its zone."""
MAX_ADDRESSES: Final = 100
"""The most addresses that one DNSRecord may have. This many fit into a response over TCP, and into the
status.
"""
RESERVED_DOMAINS: Final = (CLUSTER_DOMAIN, "in-addr.arpa", "ip6.arpa")
"""The domain of Services and Pods, and the reverse zones. juneau answers queries for these itself."""

_IS_RESERVED: Final = " || ".join(
    f"self == '{name}' || self.endsWith('.{name}')" for name in RESERVED_DOMAINS
)


def _validate_record_name(name: str) -> str:
    if name != APEX and not DNS_NAME.fullmatch(name):
        raise ValueError(f"{name!r} is neither {APEX} nor a name in lower case, such as www or a.b")
    return name


def _require_text_or_address(value: object) -> object:
    """Refuse other types before pydantic parses the value, because it would take a number for an address."""
    if not isinstance(value, str | IPv4Address):
        raise ValueError(f"{value!r} is not an IPv4 address")
    return value


RecordName: TypeAlias = Annotated[
    str,
    AfterValidator(_validate_record_name),
    WithJsonSchema({"type": "string", "maxLength": 253, "pattern": f"^({APEX}|{DNS_NAME.pattern})$"}),
]
Ip: TypeAlias = Annotated[
    IPv4Address,
    BeforeValidator(_require_text_or_address),
    WithJsonSchema({"type": "string", "maxLength": 15}),
    CelRule("isIP(self) && ip(self).family() == 4", "must be an IPv4 address"),
]


class DNSZoneSpec(StrictModel):
    vpc: Annotated[Name, IMMUTABLE]
    """The Vpc whose Pods can resolve the names."""
    domain: Annotated[
        DnsName, CelRule(f"!({_IS_RESERVED})", f"must not be in {', '.join(RESERVED_DOMAINS)}"), IMMUTABLE
    ]
    """The domain, in lower case and without a final dot, for example shop.internal. If a name is in several
    zones of the Vpc, the one with the longest domain is used."""


class DNSZone(CustomResource):
    """A domain whose names only Pods of one Vpc can resolve."""

    plural: ClassVar[str] = "dnszones"
    short_names: ClassVar[tuple[str, ...]] = ("dnsz",)
    columns: ClassVar[tuple[Column, ...]] = (
        Column("Vpc", ".spec.vpc"),
        Column("Domain", ".spec.domain"),
        READY,
        *REASON_AND_AGE,
    )
    registration: ClassVar[Registration] = Registration(
        admission="juneau.control.api.admission.private_dns:validate_zone",
        controller="juneau.control.controllers.dns:DNSZoneController",
        user_role="juneau-networks",
        references=(ReferenceField("spec.vpc", "Vpc", lambda z: (z.spec.vpc,), "refuse", required=True),),
    )
    kind: Literal["DNSZone"] = "DNSZone"
    metadata: ObjectMeta
    spec: DNSZoneSpec
    """The desired state."""
    status: Status = Field(default_factory=Status)
    """The observed state, written by the controller."""


class InterfaceSource(StrictModel):
    namespace: Label
    """The namespace of the NetworkInterface, which is that of its Pod."""
    name: Name
    """The name of the NetworkInterface, for example web.eth0 for Pod web."""


class EndpointSource(StrictModel):
    name: Name
    """The name of the VpcEndpoint."""


class PodSource(StrictModel):
    namespace: Label
    """The namespace of the Pods."""
    interface: Annotated[Literal["eth0"], EXTENSIBLE] = "eth0"
    """The interface whose address is used. Pods have no other one."""
    selector: Annotated[
        LabelSelector,
        CelRule(
            "has(self.matchLabels) && size(self.matchLabels) > 0"
            " || has(self.matchExpressions) && size(self.matchExpressions) > 0",
            "needs matchLabels or matchExpressions",
        ),
    ]
    """Selects the Pods by their labels."""

    def selects(self, pod: Pod) -> bool:
        """Return whether the Pod is in this source's namespace, and matches its selector."""
        # A later release may allow other interfaces. For those, fail closed and select nothing.
        is_known_interface = self.interface == "eth0"
        return (
            is_known_interface
            and pod.namespace == self.namespace
            and self.selector.matches(pod.metadata.labels)
        )


class RecordSource(StrictModel):
    ip: Ip | None = None
    """An IPv4 address. It may be outside the Vpc; juneau does not check whether Pods can reach it."""
    network_interface: InterfaceSource | None = None
    """The address of one Pod of the Vpc, while its NetworkInterface is ready."""
    vpc_endpoint: EndpointSource | None = None
    """The address of a VpcEndpoint of the Vpc."""
    pod_selector: PodSource | None = None
    """The addresses of all Pods of the Vpc that are ready and have certain labels."""

    @property
    def given(self) -> list[str]:
        """The JSON names of the fields that are set. A valid source has exactly one."""
        return [str(field.alias) for name, field in type(self).model_fields.items() if getattr(self, name)]


class DNSRecordSpec(StrictModel):
    zone: Annotated[Name, IMMUTABLE]
    """The DNSZone that the name is in."""
    name: Annotated[RecordName, IMMUTABLE]
    """The name relative to the domain of the zone, for example www or a.b; @ is the domain itself."""
    type: Annotated[Literal["A"], EXTENSIBLE] = "A"
    """The type of the record."""
    ttl: Annotated[int, Field(ge=1, le=86400)] = 30
    """How long Pods may cache the answer, in seconds."""
    sources: Annotated[
        tuple[
            Annotated[
                RecordSource,
                CelRule(
                    "[has(self.ip), has(self.networkInterface), has(self.vpcEndpoint), has(self.podSelector)]"
                    ".exists_one(given, given)",
                    "needs exactly one of ip, networkInterface, vpcEndpoint and podSelector",
                ),
            ],
            ...,
        ],
        Field(min_length=1, max_length=100),
    ]
    """Where the addresses come from. Each item has exactly one field."""


class DNSRecordStatus(Status):
    addresses: Annotated[tuple[Address, ...], Field(max_length=MAX_ADDRESSES)] = ()
    """The addresses that the name resolves to, sorted and without duplicates."""


class DNSRecord(CustomResource):
    """The addresses of one name in a DNSZone."""

    plural: ClassVar[str] = "dnsrecords"
    short_names: ClassVar[tuple[str, ...]] = ("dnsr",)
    columns: ClassVar[tuple[Column, ...]] = (
        Column("Zone", ".spec.zone"),
        Column("Record", ".spec.name"),
        READY,
        Column("Addresses", ".status.addresses", wide=True),
        Column("TTL", ".spec.ttl", wide=True, type="integer"),
        *REASON_AND_AGE,
    )
    registration: ClassVar[Registration] = Registration(
        admission="juneau.control.api.admission.private_dns:validate_record",
        controller="juneau.control.controllers.dns:DNSRecordController",
        user_role="juneau-networks",
        references=(
            ReferenceField("spec.zone", "DNSZone", lambda r: (r.spec.zone,), "refuse", required=True),
            ReferenceField(
                "spec.sources.vpcEndpoint",
                "VpcEndpoint",
                lambda r: [source.vpc_endpoint.name for source in r.spec.sources if source.vpc_endpoint],
                "report",
                reported="it reports SourceNotFound",
            ),
            ReferenceField(
                "spec.sources.networkInterface",
                "NetworkInterface",
                lambda r: [
                    Key("NetworkInterface", source.network_interface.name, source.network_interface.namespace)
                    for source in r.spec.sources
                    if source.network_interface
                ],
                "report",
                reported="it reports SourceNotFound",
            ),
        ),
    )
    kind: Literal["DNSRecord"] = "DNSRecord"
    metadata: ObjectMeta
    spec: DNSRecordSpec
    """The desired state."""
    status: DNSRecordStatus = Field(default_factory=DNSRecordStatus)
    """The observed state, written by the controller."""

    @property
    def pod_selectors(self) -> list[PodSource]:
        return [source.pod_selector for source in self.spec.sources if source.pod_selector]

    def full_name(self, zone: DNSZone) -> str:
        """Return the name that Pods query, without a final dot."""
        return zone.spec.domain if self.spec.name == APEX else f"{self.spec.name}.{zone.spec.domain}"
