"""Which tests `make e2e-api-sample` runs in CI.

It runs every test that exists only for an API server, because no other suite shows the same. Of the tests
that also run on the embedded store, it repeats only the first of each file. That shows whether the API server
accepts the file's objects and the controllers' writes.
"""


def left_out(items):
    """Return the items that only `make e2e-api` runs. `items` must have the cases of both stores."""
    on_embedded_store = {_function(item) for item in items if not item.get_closest_marker("api")}
    on_api_server = [item for item in items if item.get_closest_marker("api")]
    repeats = [item for item in on_api_server if _function(item) in on_embedded_store]

    first_by_file = {}
    for item in repeats:
        first_by_file.setdefault(item.path, item)
    return set(repeats) - set(first_by_file.values())


def _function(item):
    return item.nodeid.partition("[")[0]
