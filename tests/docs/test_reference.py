"""The generated pages are current, and leave out no kind and no setting."""

from __future__ import annotations

from juneau.control.api.resources import ALL, CustomResource
from juneau.worker.load import own_services
from scripts import reference


def test_the_pages_are_current():
    for path, text in reference.pages().items():
        assert path.read_text() == text, "run: .venv/bin/python -m scripts.reference"


def test_every_kind_and_setting_is_named():
    kinds = (reference.DOCS / "resources.md").read_text()
    for name in (kind.__name__ for kind in ALL if issubclass(kind, CustomResource)):
        assert f"## {name}\n" in kinds or f"**{name}:**" in kinds
    page = (reference.DOCS / "service-settings.md").read_text()
    for service in own_services():
        section = page.partition(f"\n## {service.name}\n")[2].partition("\n## ")[0]
        for field in service.settings_class.model_fields.values():
            assert f"| `{field.alias}` |" in section
