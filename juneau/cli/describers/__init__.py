"""How the webhook, the controller and the preflight use third-party packages without importing them.

Each package has a *describer*, a confined child process (`juneau.node.workers.services.describer`). Start
reading at `installed`. docs/decisions/0129-describers.md has the reasons.
"""

from typing import Final

CONFIG_MAP: Final = "juneau-{}-packages"
"""The name of the ConfigMap of the "controller" or the "webhook"."""
NO_LANDLOCK: Final = "no-landlock."
"""The prefix of a key there, before the name of a Pod. The value is a time, a space, and the cause."""
