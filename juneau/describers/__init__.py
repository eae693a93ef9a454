"""How the webhook, the controller and the preflight use third-party packages without importing them.

Each package has a *describer*, a confined child process that imports the package and answers questions about
it. docs/decisions/0129-describers.md has the reasons. Start reading at `installed`:

    installed    finds the packages, and starts a describer for each
    supervisor   keeps one describer running, and passes questions to it
    child        the describer's own program
    verdicts     caches what a package's validators have said about settings
    records      stores the descriptions in a ConfigMap

Admission and the controllers are below this package, so they cannot import it. They see only the interface in
`juneau.model.settings_questions`.
"""

from typing import Final

CONFIG_MAP: Final = "juneau-{}-packages"
"""The name of the ConfigMap of the "controller" or the "webhook"."""
NO_LANDLOCK: Final = "no-landlock."
"""The prefix of a key there, before the name of a Pod. The value is a time, a space, and the cause."""
