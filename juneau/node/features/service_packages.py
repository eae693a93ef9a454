"""ServicePackages. They need no entries: `Workers` reads them from the view."""

from __future__ import annotations

from juneau.control.api import resources as res
from juneau.model.service_declaration import DeclaredPackage
from juneau.node.features.base import Feature, Kind


class ServicePackages(Feature[None]):
    kinds = (Kind(res.ServicePackage, DeclaredPackage, lambda package, *_: package.declared()),)
