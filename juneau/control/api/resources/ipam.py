"""The kinds of IPAM: pools of ids or addresses, a claim for each request, and a lease for each allocation.

The name of a lease consists of its pool and its value. So the store itself prevents a double allocation. A
lease can also mark a caller range: the CIDR of source addresses that identifies one Vpc to other Vpcs'
Services. That lease outlives its Vpc, and then has the condition Released.
"""

from __future__ import annotations

from typing import Annotated, ClassVar, Literal

from pydantic import Field

from juneau.control.api.resources.meta import (
    AGE,
    READY,
    REASON_AND_AGE,
    Address,
    Cidr,
    Column,
    CustomResource,
    Key,
    Name,
    ObjectMeta,
    OptionalName,
    OwnerReference,
    ReferenceField,
    Registration,
    Status,
    StrictModel,
)


class NumberRange(StrictModel):
    min: Annotated[int, Field(ge=1)]
    """The first number."""
    max: Annotated[int, Field(ge=1)]
    """The last number."""


class IpRange(StrictModel):
    cidrs: Annotated[tuple[Cidr, ...], Field(min_length=1, max_length=64)]
    """The CIDRs to allocate from, in this order."""
    excluded: Annotated[tuple[Address, ...], Field(max_length=4096)] = ()
    """Addresses that are never allocated."""


class AllocationPoolSpec(StrictModel):
    type: Literal["number", "ip"]
    """Whether the pool contains numbers or IP addresses."""
    strategy: Literal["first-fit"] = "first-fit"
    """How a value is chosen. With first-fit, it is the lowest free value. Only the VNIs of a cluster are
    drawn at random."""
    number: NumberRange | None = None
    """The range of a pool of type number."""
    ip: IpRange | None = None
    """The CIDRs of a pool of type ip."""


class AllocationPoolStatus(Status):
    capacity: Annotated[int, Field(ge=0)] = 0
    """How many values the pool has."""
    allocated: Annotated[int, Field(ge=0)] = 0
    """How many values of the pool are in use."""


class AllocationPool(CustomResource):
    """An IPAM pool of ids or addresses. Created by controllers."""

    plural: ClassVar[str] = "allocationpools"
    columns: ClassVar[tuple[Column, ...]] = (
        Column("Type", ".spec.type"),
        Column("Capacity", ".status.capacity", type="integer"),
        Column("Allocated", ".status.allocated", type="integer"),
        READY,
        *REASON_AND_AGE,
    )
    registration: ClassVar[Registration] = Registration(
        controller="juneau.control.controllers.ipam:PoolController",
        controller_verbs=("create", "patch", "delete"),
    )
    kind: Literal["AllocationPool"] = "AllocationPool"
    metadata: ObjectMeta
    spec: AllocationPoolSpec
    """What the pool contains."""
    status: AllocationPoolStatus = Field(default_factory=AllocationPoolStatus)
    """The observed state, written by the controller."""


class PoolReference(StrictModel):
    name: Name
    """The AllocationPool's name."""


class ResourceReference(StrictModel):
    api_version: Annotated[str, Field(max_length=253)]
    """The object's apiVersion."""
    kind: Annotated[str, Field(max_length=63)]
    """The object's kind."""
    namespace: Annotated[str, Field(max_length=63)] = ""
    """The object's namespace; empty for kinds without namespaces."""
    name: Name
    """The object's name."""
    uid: OptionalName = ""
    """The object's uid."""

    @property
    def key(self) -> Key:
        return Key(self.kind, self.name, self.namespace)

    def __str__(self) -> str:
        return str(self.key)


class AllocationValue(StrictModel):
    number: Annotated[int, Field(ge=0)] = 0
    """A number from a pool of type number, or 0 if the value is not a number."""
    ip: Address = ""
    """An address from a pool of type ip."""

    def __str__(self) -> str:
        return self.ip or str(self.number or "")

    def __bool__(self) -> bool:
        return bool(self.ip or self.number)


class AllocationClaimSpec(StrictModel):
    pool_refs: Annotated[tuple[PoolReference, ...], Field(min_length=1, max_length=16)]
    """The pools to allocate from, tried in this order."""
    resource_ref: ResourceReference
    """The object that the value is for."""
    attribute: Annotated[str, Field(max_length=253)]
    """The field of the object that will have the value, for example status.vni."""
    requested_number: Annotated[int, Field(ge=0)] = 0
    """The number that the claim requests. With 0, it gets any free number."""
    requested_ip: Annotated[Address, Field(alias="requestedIP")] = ""
    """The address that the claim requests. If this is empty, it gets any free address."""


class AllocationClaimStatus(Status):
    phase: Literal["Pending", "Allocated"] | None = None
    """Whether a value is allocated."""
    value: AllocationValue = Field(default_factory=AllocationValue)
    """The value that is allocated to the claim."""


class AllocationClaim(CustomResource):
    """Requests one value of an AllocationPool. Created by controllers."""

    plural: ClassVar[str] = "allocationclaims"
    columns: ClassVar[tuple[Column, ...]] = (
        Column("Phase", ".status.phase"),
        Column("Number", ".status.value.number", type="integer"),
        Column("IP", ".status.value.ip"),
        READY,
        *REASON_AND_AGE,
    )
    registration: ClassVar[Registration] = Registration(
        controller="juneau.control.controllers.ipam:ClaimController",
        controller_verbs=("create", "patch", "delete"),
        references=(
            ReferenceField(
                "spec.poolRefs", "AllocationPool", lambda c: [p.name for p in c.spec.pool_refs], "refuse"
            ),
        ),
    )
    kind: Literal["AllocationClaim"] = "AllocationClaim"
    metadata: ObjectMeta
    spec: AllocationClaimSpec
    """The request."""
    status: AllocationClaimStatus = Field(default_factory=AllocationClaimStatus)
    """The observed state, written by the controller."""

    @property
    def owners(self) -> tuple[OwnerReference, ...]:
        """The owners of the claim. If `resourceRef` names an object in a namespace, that object is the owner.

        The owner references of a cluster-scoped object cannot name an object in a namespace.
        """
        used_by = self.spec.resource_ref
        if not used_by.namespace:
            return self.metadata.owner_references
        names = used_by.model_dump(exclude={"namespace"})
        return (OwnerReference(**names, controller=True),)


class ClaimReference(StrictModel):
    name: Name
    """The AllocationClaim's name."""
    uid: OptionalName
    """The AllocationClaim's uid."""


class AllocationLeaseSpec(StrictModel):
    pool_ref: PoolReference
    """The pool that the value belongs to."""
    value: AllocationValue
    """The value in use."""
    claim_ref: ClaimReference
    """The claim that uses the value."""


class AllocationLease(CustomResource):
    """Marks one value of an AllocationPool as allocated. Created by controllers."""

    plural: ClassVar[str] = "allocationleases"
    columns: ClassVar[tuple[Column, ...]] = (
        Column("Pool", ".spec.poolRef.name"),
        Column("Number", ".spec.value.number", type="integer"),
        Column("IP", ".spec.value.ip"),
        Column("Claim", ".spec.claimRef.name", wide=True),
        AGE._replace(wide=True),
    )
    registration: ClassVar[Registration] = Registration(
        controller="juneau.control.controllers.ipam:LeaseController",
        controller_verbs=("create", "delete"),
        references=(
            ReferenceField("spec.poolRef", "AllocationPool", lambda e: (e.spec.pool_ref.name,), "refuse"),
            ReferenceField("spec.claimRef", "AllocationClaim", lambda e: (e.spec.claim_ref.name,), "delete"),
        ),
    )
    kind: Literal["AllocationLease"] = "AllocationLease"
    metadata: ObjectMeta
    spec: AllocationLeaseSpec
    """The value, and its claim."""
    status: Status = Field(default_factory=Status)
    """A lease reports no state, except that the lease of a caller range has the condition Released."""
