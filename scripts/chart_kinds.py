"""Writes the lists of kinds in the chart's RBAC rules, admission policies and webhook configurations.

The templates are edited by hand, except for each list that follows a comment `# generated: NAME`. They stay
plain YAML, because the kustomize base includes them as they are. `scripts/manifests` runs this module.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from pathlib import Path
from typing import Final

from juneau.control.api.discovery.crds import CUSTOM_KINDS
from juneau.control.api.graph.references import PROTECTED
from juneau.control.api.resources import NetworkEndpoint, Resource
from juneau.control.webhooks.server import KINDS as WEBHOOK_KINDS
from juneau.node.sync.view_builder import KINDS as NODE_KINDS

TEMPLATES: Final = Path(__file__).parents[1] / "deploy/chart/templates"

_YAML_LIST: Final = re.compile(r"(?m)^( +)resources:  # generated: (\S+)\n(?:\1- .*\n)*")
_CEL_LIST: Final = re.compile(r"(# generated in CEL: (\S+)\n[^#]*? in \[)\n( +)[^\]]*\]")


def lists() -> dict[str, list[str]]:
    """Return the plurals of the custom resources in each list, by its name."""

    def with_verb(verb: str) -> set[type[Resource]]:
        return {kind for kind in CUSTOM_KINDS if verb in kind.registration.controller_verbs}

    def in_role(role: str) -> set[type[Resource]]:
        return {kind for kind in CUSTOM_KINDS if kind.registration.user_role == role}

    reconciled = (kind for kind in CUSTOM_KINDS if kind.registration.controller)
    validated = (kind for kind in CUSTOM_KINDS if kind.registration.admission or kind.registration.user_role)
    return {
        "controller-create": _plurals(with_verb("create")),
        "controller-patch": _plurals(with_verb("patch")),
        "controller-delete": _plurals(with_verb("delete")),
        "controller-status": _plurals(reconciled, "/status"),
        "controller-owned": _plurals(with_verb("patch") & with_verb("delete")),
        "controller-restricted": _plurals((with_verb("create") | PROTECTED) - with_verb("delete")),
        "protected": _plurals(PROTECTED),
        "validated": _plurals(validated),
        "webhook-watch": _plurals(WEBHOOK_KINDS),
        "node-watch": _plurals((*NODE_KINDS, NetworkEndpoint)),
        "juneau-networks": _plurals(in_role("juneau-networks")),
        "juneau-endpoints": _plurals(in_role("juneau-endpoints")),
    }


def _plurals(kinds: Iterable[type[Resource]], suffix: str = "") -> list[str]:
    return sorted({kind.plural + suffix for kind in kinds if kind in CUSTOM_KINDS})


def updated(template: str) -> str:
    """Return the text of a template with up-to-date lists."""
    plurals = lists()

    def yaml_list(found: re.Match[str]) -> str:
        indent, name = found.groups()
        items = "".join(f"{indent}- {each}\n" for each in plurals[name])
        return f"{indent}resources:  # generated: {name}\n{items}"

    def cel_list(found: re.Match[str]) -> str:
        head, name, indent = found.groups()
        return head + ",".join(f"\n{indent}'{each}'" for each in plurals[name]) + "]"

    return _CEL_LIST.sub(cel_list, _YAML_LIST.sub(yaml_list, template))


def main() -> None:
    for path in TEMPLATES.glob("*.yaml"):
        path.write_text(updated(path.read_text()))


if __name__ == "__main__":
    main()
