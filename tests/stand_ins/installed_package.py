"""Writes what `pip install` would, for a package with one module."""


def install(site, name, source, version="1.0", **services):
    """`services` has the name of each entry point, and that of its class. Return `site`, for a PYTHONPATH."""
    module = name.lower().replace("-", "_")
    info = site / f"{module}-{version}.dist-info"
    info.mkdir(parents=True)
    (info / "METADATA").write_text(f"Name: {name}\nVersion: {version}\n")
    points = (f"{service} = {module}:{target}\n" for service, target in services.items())
    (info / "entry_points.txt").write_text("".join(("[juneau.services]\n", *points)))
    (site / f"{module}.py").write_text(source)
    return site
