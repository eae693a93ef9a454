"""Writes what `pip install` would for a package of services."""


def distribution(name, version, **services):
    """Return the files that pip writes about a package with these entry points."""
    info = f"{name.lower().replace('-', '_')}-{version}.dist-info"
    points = "".join(f"{service} = {target}\n" for service, target in services.items())
    return {
        f"{info}/METADATA": f"Metadata-Version: 2.1\nName: {name}\nVersion: {version}\n",
        f"{info}/entry_points.txt": f"[juneau.services]\n{points}",
    }


def write_files(folder, files):
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)


def install(site, name, source, version="1.0", **services):
    """`services` has the name of each entry point, and that of its class. Return `site`, for a PYTHONPATH."""
    module = name.lower().replace("-", "_")
    targets = {service: f"{module}:{target}" for service, target in services.items()}
    write_files(site, {f"{module}.py": source} | distribution(name, version, **targets))
    return site
