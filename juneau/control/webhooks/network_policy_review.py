"""Limits and warnings for NetworkPolicies. The API server has checked everything else."""

from __future__ import annotations

from itertools import chain

from juneau.control.api.admission import Denied, Refusal, netpol_snat_warnings, size_limits
from juneau.control.api.admission.refusal_and_common_rules import truncate_refusals
from juneau.control.api.conversion.network_policies import unenforced_part_messages
from juneau.control.api.graph.object_index import Objects
from juneau.control.api.manifest.allowlists import find_removed_allowlists
from juneau.control.api.resources import NetworkPolicy, Resource


def review(objects: Objects, new: NetworkPolicy, old: Resource | None) -> list[Refusal]:
    """Return the warnings about a NetworkPolicy. Raise Denied if it is created above a size limit, or grows
    above one. `old` is its stored version, or None.
    """
    refusals = truncate_refusals(size_limits.check_quotas(objects, new, old))
    if refusals:
        raise Denied(new, refusals)
    texts = chain(map(str, find_removed_allowlists(new, old)), unenforced_part_messages(new))
    return truncate_refusals(
        chain(map(Refusal, texts), netpol_snat_warnings.warn_of_unmatched_clients(objects, new))
    )
