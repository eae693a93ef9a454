"""DNS aliases: outside names that a Subnet's DNS answers with the address of a service, such as a proxy.

The resolver has them in its parsed settings. This module is for code that has only the raw settings.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from typing import Any, Final

from juneau.model.domain_patterns import parse_name

MOST_ALIASES: Final = 64
"""The most aliases of a Vpc or a Subnet. With the HTTP proxy, each is also part of every Pod's `no_proxy`."""


def aliases_of(*levels: Mapping[str, Mapping[str, Any]]) -> dict[str, str]:
    """Return the name of the service for each alias. Invalid entries are left out.

    `levels` are the `spec.virtualServices` of a Vpc, and then those of its Subnet. As with every setting, the
    Subnet's `aliases` replace those of the Vpc.
    """
    given: object = {}
    for level in levels:
        given = level.get("dns", {}).get("aliases", given)
    if not isinstance(given, Mapping):
        return {}

    aliases = {}
    for name, service in given.items():
        with suppress(ValueError):  # admission reports it
            aliases[parse_name(name)] = str(service)
    return aliases
