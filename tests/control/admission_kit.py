"""Ask admission about a change, without a store."""

from __future__ import annotations

from typing import Annotated

import yaml
from pydantic import Field, model_validator

from juneau.control.api.admission import Admission
from juneau.control.api.cluster_settings import Installation
from juneau.control.api.graph.object_index import Objects
from juneau.control.api.resources import BY_KIND, Resource
from juneau.control.controllers.bootstrap import initial_objects
from juneau.model.addressing import InstalledService
from juneau.model.virtual_service_settings import ServiceSettings


class GreetSettings(ServiceSettings):
    greeting: str = "hello"
    most_words: Annotated[int, Field(ge=1)] = 5

    @model_validator(mode="after")
    def _fits(self):
        if len(self.greeting.split()) > self.most_words:
            raise ValueError("the greeting has too many words")
        return self


INSTALLATION = Installation(
    services=(
        InstalledService("dns", 2),
        InstalledService("proxy", 9),
        InstalledService("greet", settings=GreetSettings),
    )
)


def existing(*documents: str) -> Objects:
    """Return the objects of a new cluster, and these."""
    found = Objects()
    for resource in (*initial_objects(INSTALLATION), *parse(*documents)):
        found.put(resource)
    return found


def parse(*documents: str) -> list[Resource]:
    """Return the objects with their status, which manifests cannot contain."""
    found = yaml.safe_load_all("---\n".join(documents))
    return [BY_KIND[each["kind"]].model_validate(each) for each in found if each]


def refusal(objects: Objects, change: str) -> str:
    """Try to create the object, or to change the existing one into this."""
    (new,) = parse(change)
    try:
        Admission(INSTALLATION)(objects, new, objects.at(new.key))
    except ValueError as error:
        return str(error)
    return ""


def warnings(objects, change):
    (new,) = parse(change)
    assert refusal(objects, change) == ""
    found = []
    Admission(INSTALLATION)(objects, new, objects.at(new.key), found)
    return [str(each) for each in found]
