"""Admission of bandwidth limits, and the reasons why a Vpc's limit may not be in effect."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from juneau.control.api.admission.refusal_and_common_rules import Refusal
from juneau.control.api.conversion.bandwidth_limits import (
    HINT,
    describe_limits,
    invalid_limit_messages,
    written_limits,
)
from juneau.control.api.graph.node_proofs import nodes_with_earlier_daemon
from juneau.control.api.graph.object_index import Objects
from juneau.control.api.resources import GROUP, Pod, Resource, Vpc
from juneau.model.cluster import DEFAULT_SUBNET, DEFAULT_VPC

RECORD: Final = f"bandwidth.{GROUP}/limits"
"""An annotation with a copy of `spec.bandwidth`. The CRD of 0.6.0 prunes the field, but not this. It lacks
juneau's usual prefix, under which that release refuses unknown names.
"""


def check_limits(new: Vpc | Pod, old: Vpc | Pod | None) -> Iterator[Refusal]:
    """Refuse new or changed bandwidth limits that are invalid, or that are set on Vpc `default`."""
    limits = written_limits(new)
    if not limits or (old is not None and limits == written_limits(old)):
        return  # a stored limit may be invalid, and must not block other changes
    if isinstance(new, Pod) and new.subnet == DEFAULT_SUBNET:
        return  # in the cluster network, the cluster's CNI plugin reads these annotations, and not juneau

    if isinstance(new, Vpc) and new.name == DEFAULT_VPC:
        yield Refusal(
            "spec.bandwidth: juneau does not see the traffic of the cluster network", "leave it out"
        )
    for cause in invalid_limit_messages(new):
        yield Refusal(cause, HINT)


def with_limits_recorded(new: Vpc, old: Resource | None) -> Vpc:
    """Return the Vpc with a copy of its bandwidth limits in the annotation RECORD, which survives a rollback
    to a release without `spec.bandwidth`.
    """
    limits = describe_limits(new)
    old_limits = describe_limits(old) if isinstance(old, Vpc) else ""
    had_record = old is not None and RECORD in old.metadata.annotations
    would_lose_record = bool(limits) and had_record and RECORD not in new.metadata.annotations
    # Write the annotation only if the limits have changed, or if the update would remove it. Any other update
    # may come from juneau's controller, which is not allowed to write this annotation.
    if limits == old_limits and not would_lose_record:
        return new
    return new.with_metadata(annotations=new.metadata.annotations | {RECORD: limits})


def warn_if_not_enforced(objects: Objects, vpc: Vpc) -> Iterator[Refusal]:
    """Yield a warning if a rollback has removed the Vpc's limits, or some nodes do not know the field."""
    if not written_limits(vpc):
        # The annotation is a copy of the limits. The CRD of an earlier release removes only the field.
        recorded = vpc.metadata.annotations.get(RECORD)
        if recorded:
            cause = f"spec.bandwidth ({recorded}) is missing, as after a rollback, so the Vpc has no limit"
            yield Refusal(
                cause, f"set it again with juneau 0.7.0 or later, or remove the annotation {RECORD}"
            )
        return

    nodes = nodes_with_earlier_daemon(objects)
    if nodes:
        more = f" and {len(nodes) - 1} more" if len(nodes) > 1 else ""
        cause = f"spec.bandwidth has no effect on node {nodes[0]}{more}, where juneau is older than 0.7.0"
        yield Refusal(cause, "complete the upgrade")
